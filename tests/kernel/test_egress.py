"""Egress from tasks on any kernel: the traffic that is allowed and the traffic that is blocked."""

import socket
import subprocess
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial
from ipaddress import ip_network
from itertools import product
from pathlib import Path

import pytest
from structlog.testing import capture_logs
from tests.kernel.hosts import (
    NETWORK,
    PLAIN_PORT,
    TASK_PORT,
    Host,
    Lab,
    desired,
    exchange,
    silent,
    task_id,
    task_ip,
    vxlan_datagram,
)
from tests.kernel.test_foreign import BACK, FRONT, Box
from tests.kernel.test_published_ports import publishing
from tests.support.timeouts import TIMEOUT_S

from swarmnet.core.network.datapath.balancing import HostPort
from swarmnet.core.network.datapath.desired import Desired, StoreServer, network_name, sandbox_name
from swarmnet.core.network.datapath.egress import EGRESS
from swarmnet.core.network.nat.egress import egress_rules
from swarmnet.worker.network.datapath.datapath import Datapath
from swarmnet.worker.network.firewall.firewall import Nftables
from swarmnet.worker.network.netlink import rtnetlink as rt
from swarmnet.worker.network.netlink.netlink import NETLINK_ROUTE, Netlink
from swarmnet.worker.network.overlay.namespaces import Namespaces


def with_egress(host: Host, *peers: Host, slots: int = 2) -> Desired:
    """Return the desired state for one plain network whose tasks all have egress."""
    wanted = desired(host, *peers, encrypted=False, slots=slots)
    return replace(wanted, sandboxes=tuple(replace(each, egress=True) for each in wanted.sandboxes))


@pytest.fixture
def hosts(lab: Lab) -> tuple[Host, Host, Host]:
    """Two workers and an external host."""
    one, two, outside = lab.host("w1"), lab.host("w2"), lab.bare("x")
    for host, other in ((one, two), (two, one)):
        assert host.apply(with_egress(host, other)).sandboxes == {}
    return one, two, outside


def server(host: Host, port: int = TASK_PORT) -> socket.socket:
    made = host.udp()
    made.bind(("", port))
    made.settimeout(TIMEOUT_S)
    return made


def egress_address(host: Host, slot: int = 1) -> str:
    """Return the task's IPv4 address on the egress bridge."""
    return host.run(host.datapath.reconcile()).egress[task_id(host, slot)][0]


def iptables(host: Host) -> str:
    """Return the name of the iptables command that holds the egress rules."""
    firewall = host.datapath._gateway.firewall
    assert firewall is not None
    return firewall.name


def run(host: Host, *command: str) -> None:
    host.here(lambda: subprocess.run(command, check=True, capture_output=True))


def test_egress_is_masqueraded_with_the_host_address(hosts: tuple[Host, Host, Host]) -> None:
    one, _, outside = hosts
    with server(outside) as far, one.task_socket(task_id(one)) as near:
        near.sendto(b"hello", (outside.address, TASK_PORT))
        text, sender = far.recvfrom(100)
        assert (text, sender[0]) == (b"hello", one.address)
        far.sendto(b"answer", sender)
        assert near.recv(100) == b"answer"


def test_task_without_egress_cannot_reach_external_hosts(lab: Lab) -> None:
    host, outside = lab.host("w1"), lab.bare("x")
    assert host.apply(desired(host, outside, encrypted=False)).sandboxes == {}
    with host.task_socket(task_id(host)) as near, pytest.raises(OSError, match="unreachable"):
        near.sendto(b"hello", (outside.address, TASK_PORT))
    with closing(host.here(lambda: Netlink(NETLINK_ROUTE))) as underlay:
        assert EGRESS not in rt.list_links(underlay)


def test_tasks_are_isolated_on_the_egress_bridge(hosts: tuple[Host, Host, Host]) -> None:
    """Neither another task on the host nor an unsolicited external sender reaches a task. The host does."""
    one, _, outside = hosts
    address = egress_address(one)
    run(outside, "ip", "route", "add", f"{address}/32", "via", one.address)
    with one.task_socket(task_id(one)) as a, one.task_socket(task_id(one, 2)) as b, server(outside) as far:
        b.sendto(b"neighbour?", (address, TASK_PORT))
        far.sendto(b"anybody?", (address, TASK_PORT))
        assert silent(a)
        with one.udp() as own:
            own.sendto(b"from the host itself", (address, TASK_PORT))
        assert a.recv(100) == b"from the host itself"


def test_task_cannot_send_to_vxlan_ports(hosts: tuple[Host, Host, Host]) -> None:
    """Otherwise a task could use its host's address to inject packets into other plain networks."""
    one, two, _ = hosts
    forged = vxlan_datagram(task_ip(one), task_ip(two))
    with one.task_socket(task_id(one)) as near, two.task_socket(task_id(two)) as victim:
        near.sendto(forged, (two.address, PLAIN_PORT))
        near.sendto(vxlan_datagram(task_ip(two), task_ip(one)), (one.address, PLAIN_PORT))
        assert silent(victim)
        assert silent(near)
        run(one, iptables(one), "-F", "FORWARD")
        run(one, "nft", "flush", "table", "inet", "swarmnet-isolation")
        near.sendto(forged, (two.address, PLAIN_PORT))
        assert silent(victim)
        run(one, "tc", "qdisc", "del", "dev", EGRESS, "clsact")
        near.sendto(forged, (two.address, PLAIN_PORT))
        assert victim.recv(100) == b"forged"


def test_overlay_traffic_never_leaves_through_egress(lab: Lab, hosts: tuple[Host, Host, Host]) -> None:
    """The task's overlay interface is deleted, so its packets follow the default route."""
    one, two, outside = hosts
    run(one, "ip", "route", "add", "default", "via", outside.address)
    namespaces = Namespaces(lab.directory / "w1" / "run" / "netns")
    with closing(namespaces), one.task_socket(task_id(one)) as near, lab.capture(one) as frames:
        netlink = one.here(lambda: namespaces.netlink(network_name(NETWORK)))
        netlink.execute(rt.delete_link(rt.list_links(netlink)[sandbox_name(task_id(one))].index))
        near.sendto(b"for the network", (task_ip(two), TASK_PORT))
        assert silent(near)
        run(one, "tc", "qdisc", "del", "dev", sandbox_name(task_id(one)), "clsact")
        near.sendto(b"the control", (task_ip(two), TASK_PORT))
        assert silent(near)
        assert one.run(one.datapath.reconcile()).sandboxes == {}
        with two.task_socket(task_id(two)) as far:
            assert exchange(near, far, task_ip(two)) == b"hello back"
    seen = b"".join(frames)
    assert (b"for the network" in seen, b"the control" in seen) == (False, True)


def test_enabling_egress_does_not_make_the_host_a_router(hosts: tuple[Host, Host, Host]) -> None:
    """The host forwards only for its tasks and for DNAT, and ip_forward is restored afterwards."""
    one, two, outside = hosts
    run(outside, "ip", "route", "add", f"{two.address}/32", "via", one.address)
    with server(two) as far, outside.udp() as near:
        near.sendto(b"through w1", (two.address, TASK_PORT))
        assert silent(far)
        dnat_rule = f"-t nat -I PREROUTING -p udp --dport 9 -j DNAT --to {two.address}:{TASK_PORT}"
        run(one, iptables(one), *dnat_rule.split())  # as software installed later might do
        near.sendto(b"redirected by w1", (one.address, 9))
        assert far.recv(100) == b"redirected by w1"
        run(one, iptables(one), "-F", "FORWARD")
        near.sendto(b"through w1", (two.address, TASK_PORT))
        assert far.recv(100) == b"through w1"
    one.run(one.datapath.remove_all())
    assert one.here(lambda: Path("/proc/sys/net/ipv4/ip_forward").read_text()) == "0\n"


@pytest.mark.parametrize("where", ["-I", "-A"])
def test_hosts_own_rule_relays_within_one_link(lab: Lab, where: str) -> None:
    """A VPN server relays beside a worker that used to lack iptables, and after that worker has left."""
    one, two, outside = lab.host("w1"), lab.bare("y"), lab.bare("x")
    run(outside, "ip", "route", "add", f"{two.address}/32", "via", one.address)
    for each in ("eth0.forwarding=1", "eth0.send_redirects=0", "all.send_redirects=0"):
        run(one, "sysctl", f"net.ipv4.conf.{each}")
    one.run(Nftables(egress_rules(["172.18.0.0/16"], ["eth0"], store=())).install())
    one.restart()
    one.apply(with_egress(one))
    with server(two) as far, outside.udp() as near:
        near.sendto(b"not allowed yet", (two.address, TASK_PORT))
        assert silent(far)
        run(one, iptables(one), where, "FORWARD", "-i", "eth0", "-o", "eth0", "-j", "ACCEPT")
        one.restart()
        one.apply(with_egress(one))
        near.sendto(b"beside the worker", (two.address, TASK_PORT))
        assert far.recv(100) == b"beside the worker"
        one.run(one.datapath.remove_all())
        near.sendto(b"without it", (two.address, TASK_PORT))
        assert far.recv(100) == b"without it"


def test_egress_survives_a_restart_and_is_repaired_after_manual_changes(
    hosts: tuple[Host, Host, Host],
) -> None:
    one, two, outside = hosts
    wanted, address = with_egress(one, two), egress_address(one, 2)
    one.restart()
    with capture_logs() as logs:
        assert one.apply(wanted).sandboxes == {}
    assert [each for each in logs if each["event"] == "data path programmed"] == []
    with server(outside) as far, one.task_socket(task_id(one, 2)) as near:
        for undo in (("ip", "link", "del", EGRESS), ("sysctl", "-w", "net.ipv4.ip_forward=0")):
            run(one, *undo)
            assert "egress bridge reinstalled" in one.run(one.datapath.reconcile()).repairs[""]
            near.sendto(b"again", (outside.address, TASK_PORT))
            assert far.recvfrom(100)[1][0] == one.address
    assert egress_address(one, 2) == address


def test_host_keeps_accepting_ipv6_router_advertisements(lab: Lab) -> None:
    """With forwarding on, accept_ra=1 ignores advertisements. Other software may reset the value to 1."""
    one, two = lab.host("w1"), lab.host("w2")
    setting = Path("/proc/sys/net/ipv6/conf/eth0/accept_ra")
    one.here(lambda: setting.write_text("1"))
    assert one.apply(publishing(one, two)).sandboxes == {}
    assert one.here(setting.read_text) == "2\n"
    one.here(lambda: setting.write_text("1"))
    assert "egress bridge reinstalled" in one.run(one.datapath.reconcile()).repairs[""]
    assert one.here(setting.read_text) == "2\n"
    assert one.run(one.datapath.reconcile()).repairs == {}


def test_egress_is_removed_when_no_task_needs_it(hosts: tuple[Host, Host, Host]) -> None:
    one, two, _ = hosts
    one.apply(desired(one, two, encrypted=False))
    with closing(one.here(lambda: Netlink(NETLINK_ROUTE))) as underlay:
        assert set(rt.list_links(underlay)) == {"lo", "eth0"}
    one.run(one.datapath.remove_all())
    rules = one.here(lambda: subprocess.check_output([f"{iptables(one)}-save"], text=True))
    assert EGRESS not in rules


def test_egress_subnet_moves_when_a_network_overlaps_it(hosts: tuple[Host, Host, Host]) -> None:
    """Only the tasks' egress addresses change."""
    one, two, outside = hosts
    wanted = with_egress(one, two)
    (network,) = wanted.networks
    subnets = (*network.subnets, "172.18.5.0/24")
    assert egress_address(one).startswith("172.18.")
    assert one.apply(replace(wanted, networks=(replace(network, subnets=subnets),))).sandboxes == {}
    assert egress_address(one).startswith("172.19.")
    with server(outside) as far, one.task_socket(task_id(one)) as near:
        near.sendto(b"again", (outside.address, TASK_PORT))
        assert far.recvfrom(100)[1][0] == one.address


def restart(host: Host, egress_subnet: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Restart the host's data path as if the worker had been given this --egress-subnet."""
    directory = host.lab.directory / host.name
    with host.lab.namespaces.entered(host.name):
        configured = Datapath(directory / "run", directory / "state", [egress_subnet], offload=False)
    monkeypatch.setattr(host, "new_datapath", lambda: configured)
    host.restart()


@pytest.mark.parametrize("restarted", [False, True])
def test_running_tasks_keep_egress_when_the_egress_subnet_is_refused(
    restarted: bool, hosts: tuple[Host, Host, Host], monkeypatch: pytest.MonkeyPatch
) -> None:
    """New tasks wait, and report the reason."""
    one, two, outside = hosts
    restart(one, "172.18.0.0/16", monkeypatch)
    assert one.apply(with_egress(one, two)).sandboxes == {}
    if restarted:
        restart(one, "172.18.0.0/16", monkeypatch)
    wanted = with_egress(one, two, slots=3)
    (network,) = wanted.networks
    subnets = (*network.subnets, "172.18.5.0/24")
    refused = one.apply(replace(wanted, networks=(replace(network, subnets=subnets),))).sandboxes
    assert refused.keys() == {task_id(one, 3)}
    assert "the egress subnet 172.18.0.0/16 overlaps 172.18.5.0/24" in refused[task_id(one, 3)]
    with server(outside) as far, one.task_socket(task_id(one)) as near:
        near.sendto(b"still", (outside.address, TASK_PORT))
        assert far.recvfrom(100)[1][0] == one.address


def test_egress_address_exhaustion_affects_only_the_excess_tasks(
    hosts: tuple[Host, Host, Host], monkeypatch: pytest.MonkeyPatch
) -> None:
    one, two, _ = hosts
    restart(one, "172.18.0.0/28", monkeypatch)
    refused = one.apply(with_egress(one, two, slots=14)).sandboxes
    assert refused.keys() == {task_id(one, 13), task_id(one, 14)}
    assert "no free address in the egress subnet 172.18.0.0/28" in refused[task_id(one, 14)]


def with_open_egress(host: Host, *peers: Host) -> Desired:
    """Return a desired state whose second task is on a network with the `open-egress` option."""
    wanted = with_egress(host, *peers)
    first, second = wanted.sandboxes
    return replace(wanted, sandboxes=(first, replace(second, open_egress=True)))


def connects(client: socket.socket, address: tuple[str, int]) -> bool:
    """Report whether the connection succeeds. Return False only if it is refused."""
    with client:
        try:
            client.connect(address)
        except ConnectionRefusedError:
            return False
        return True


def test_link_local_addresses_are_blocked_without_open_egress(
    hosts: tuple[Host, Host, Host],
) -> None:
    """The mock metadata service uses another link-local address, inside the lab's own namespaces."""
    one, two, outside = hosts
    mock = "169.254.77.1"
    run(outside, "ip", "address", "add", f"{mock}/32", "dev", "eth0")
    run(one, "ip", "route", "add", f"{mock}/32", "via", outside.address)
    assert one.apply(with_open_egress(one, two)).sandboxes == {}
    with (
        server(outside) as far,
        one.task_socket(task_id(one)) as closed,
        one.task_socket(task_id(one, 2)) as free,
        one.udp() as own,
    ):
        for sender, text in ((closed, b"closed"), (free, b"free"), (own, b"the host")):
            sender.sendto(text, (mock, TASK_PORT))
        assert {far.recv(100), far.recv(100)} == {b"free", b"the host"}
        assert silent(far)


def test_daemon_ports_are_blocked_without_open_egress(hosts: tuple[Host, Host, Host]) -> None:
    one, two, outside = hosts
    assert one.apply(with_open_egress(one, two)).sandboxes == {}
    for host in (one, outside):
        for port in (2374, 2377, 2378, 7946, 7947):
            with host.here(lambda: socket.socket(socket.AF_INET, socket.SOCK_STREAM)) as listener:
                listener.bind(("", port))
                listener.listen()
                tasks = (one.task_socket(task_id(one, slot), kind=socket.SOCK_STREAM) for slot in (1, 2))
                outcomes = [connects(each, (host.address, port)) for each in tasks]
            assert outcomes == [port == 7947, True], (host.name, port)


@pytest.mark.parametrize("kernel", ["this", pytest.param("esp", marks=pytest.mark.kernel)])
def test_container_keeps_its_connections_when_it_joins_and_leaves_an_open_network(
    lab: Lab, kernel: str
) -> None:
    """In user-mode-linux, the isolation rules are in iptables."""
    box, outside = Box(lab), lab.bare("x")
    address = box.apply(FRONT, BACK).egress["box"]
    with ExitStack() as stack:
        for host in (box.host, outside):
            stack.enter_context(host.here(lambda: socket.create_server(("", 2377))))

        def reaches_daemons(id_: str = "box") -> set[bool]:
            found = set()
            for each in (box.host, outside):
                client = box.host.run(box.host.datapath.run_in_sandbox(id_, socket.socket))
                client.settimeout(TIMEOUT_S)
                found.add(connects(client, (each.address, 2377)))
            return found

        listener = stack.enter_context(outside.here(lambda: socket.create_server(("", 80))))
        near = stack.enter_context(box.host.task_socket("box", kind=socket.SOCK_STREAM))
        near.connect((outside.address, 80))
        far = stack.enter_context(listener.accept()[0])
        box.task_ports = (HostPort("tcp", 8080, 80),)
        for is_open in (True, False, True):
            assert box.apply(FRONT, BACK, open_egress=is_open).egress["box"] == address
            assert (reaches_daemons(), reaches_daemons("task"), box.repairs()) == ({is_open}, {False}, {})
            far.sendall(b"hello")
            assert near.recv(10) == b"hello"
        box.host.restart()
        assert reaches_daemons() == {True}
        box.apply()
        assert box.apply(FRONT, BACK).egress["box"] == address
        assert reaches_daemons() == {False}


@pytest.mark.parametrize("kernel", ["this", pytest.param("esp", marks=pytest.mark.kernel)])
def test_store_is_closed_without_open_egress(lab: Lab, kernel: str) -> None:
    """In user-mode-linux, the isolation rules are in iptables."""
    box, outside = Box(lab), lab.bare("x")
    host, published = box.host, "192.0.2.1"
    for number, each in enumerate((host, outside, outside), 1):
        run(each, "sysctl", "-qw", "net.ipv6.conf.eth0.disable_ipv6=0")
        run(each, "ip", "address", "add", f"fd00:9::{number}/64", "dev", "eth0", "nodad")
    # As Docker does for a store in a container.
    to_store = f"-t nat -A PREROUTING -p tcp -d {published} -j DNAT --to-destination {outside.address}:4001"
    run(host, "iptables-legacy" if kernel == "esp" else "iptables", *to_store.split())
    own = box.apply(FRONT, BACK).egress["box"][0]
    gateway = str(ip_network(f"{own}/16", strict=False)[1])
    closed = {(outside.address, 2379), ("fd00:9::2", 2379), (published, 2379), (host.address, 8500)}
    box.store = tuple(StoreServer(*each) for each in (*closed, ("", 8500)))
    closed.add((gateway, 8500))
    others = {(outside.address, 8500), ("fd00:9::3", 2379), (host.address, 2379), (gateway, 2379)}

    def reached() -> set[tuple[str, int]]:
        with lab.namespaces.entered("box"):
            clients = {
                e: socket.socket(socket.AF_INET6 if ":" in e[0] else socket.AF_INET) for e in closed | others
            }
        for client in clients.values():
            client.settimeout(TIMEOUT_S)
        return {address for address, client in clients.items() if connects(client, address)}

    with ExitStack() as stack:
        for each, port in product((host, outside), (2379, 4001, 8500)):
            listen = partial(socket.create_server, ("", port), family=socket.AF_INET6, dualstack_ipv6=True)
            stack.enter_context(each.here(listen))
        for is_open in (True, False):
            box.apply(FRONT, BACK, open_egress=is_open)
            assert (reached(), box.repairs()) == (others | closed if is_open else others, {})
        host.restart()
        host.run(host.datapath.prepare(store=box.store))
        assert reached() == others
        box.store = ()
        box.apply(FRONT, BACK)
        assert reached() == others | closed


def test_installed_egress_rules_need_no_repair(hosts: tuple[Host, Host, Host]) -> None:
    one, _, _ = hosts
    firewall = one.datapath._gateway.firewall
    assert firewall is not None
    assert not one.run(firewall.repair())
