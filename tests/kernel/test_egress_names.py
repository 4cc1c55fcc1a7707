"""Name rules over time: rotating answers, eviction, and what learning lists."""

import socket
from ipaddress import ip_address

from structlog.testing import capture_logs
from tests.kernel.hosts import silent
from tests.kernel.test_egress_policy import FAR, FAR_V6, NODE, Scene, scene
from tests.support.timeouts import TIMEOUT_S

from swarmnet.api.v1.flows_pb2 import VERDICT_ALLOWED, VERDICT_WOULD_DENY, FlowsQuestion
from swarmnet.core.network.rules.policy import Mode
from swarmnet.core.network.rules.resolved_names import BUDGET, PER_NAME

__all__ = ["scene"]


def rotating(number: int) -> list[str]:
    return [str(ip_address("198.18.0.0") + number * 8 + each) for each in range(8)]


def test_a_rotating_name_evicts_only_its_own_idle_addresses(scene: Scene) -> None:
    scene.apply("db.test", "store.test")
    scene.resolve("db.test", FAR_V6)
    scene.resolve("store.test", FAR, oldest := rotating(0)[0])
    with (
        scene.outside.here(lambda: socket.create_server((FAR, 80))) as server,
        scene.inside(lambda: socket.create_connection((FAR, 80), TIMEOUT_S)) as client,
        server.accept()[0] as accepted,
        capture_logs() as logs,
    ):
        for number in range(1, answers := BUDGET // 4):
            scene.resolve("store.test", *rotating(number))
        assert scene.repairs() == ""
        client.send(b"still allowed")
        assert not silent(accepted, TIMEOUT_S)
    assert list(map(scene.passes, (FAR_V6, rotating(answers - 1)[0], oldest))) == [True, True, False]
    assert answers * 8 - 2 * PER_NAME < scene.worker.datapath.egress_evictions < answers * 8
    (warning,) = (each for each in logs if each["log_level"] == "warning")
    assert (warning["service"], warning["example"].split()[0]) == ("api", "store.test")

    scene.worker.restart()
    scene.apply("db.test", "store.test")
    assert list(map(scene.passes, (FAR_V6, oldest))) == [True, False]


def test_many_names_without_a_policy_do_not_displace_the_first_rules_name(scene: Scene) -> None:
    scene.apply(mode=Mode.OFF)
    scene.resolve("db.test", FAR)
    for number in range(3 * BUDGET):
        scene.resolve(f"n{number}.crawled.test", NODE)
    scene.repairs()
    scene.worker.restart()
    scene.apply("db.test", "n0.crawled.test")
    assert (scene.passes(FAR), scene.passes(NODE)) == (True, False)
    assert scene.worker.datapath.egress_evictions == 0


def test_learning_lists_every_name_at_a_shared_address(scene: Scene) -> None:
    scene.apply("pay.test:80/udp", "login.test:81/udp", FAR_V6.join("[]"), mode=Mode.LEARN)
    buckets = [f"b{number}.store.test" for number in range(40)]
    for name in ("pay.test", "login.test", *buckets):
        scene.resolve(name, FAR)
    scene.resolve("covered.test", FAR_V6)
    assert all(map(scene.passes, (FAR, FAR_V6)))
    assert scene.flows() == {
        ("pay.test", 80, VERDICT_ALLOWED, 1),
        (FAR_V6, 80, VERDICT_ALLOWED, 1),
        *((each, 80, VERDICT_WOULD_DENY, 1) for each in ("login.test", *buckets)),
    }


def test_flows_end_with_the_policy_or_the_service_or_on_request(scene: Scene) -> None:
    def ask(service_id: str, *, clear: bool = False) -> list[str]:
        question = FlowsQuestion(egress_of=["api"], service_ids={"api": service_id}, clear=clear)
        return [each.destination for each in scene.worker.run(scene.worker.datapath.flows(question)).flows]

    def turn_off() -> list[str]:
        scene.apply(mode=Mode.OFF)
        return ask("id-of-api")

    for erase in (lambda: ask("id-of-api", clear=True), lambda: ask("a-successor"), turn_off):
        scene.apply(mode=Mode.LEARN)
        scene.passes(FAR_V6, "icmp", 0)
        assert ask("id-of-api") == [FAR_V6]
        assert erase() == ask("id-of-api") == []
