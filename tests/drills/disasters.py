"""The disasters, as an operator lives through them. What is typed is what docs/recovery.md says."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from itertools import count
from pathlib import Path
from typing import Final, TypeAlias

from tests.drills.stage import TIMEOUT_S, Outcome, Stage, stage
from tests.e2e.labs import eventually

Drill: TypeAlias = Callable[..., Outcome]
_PASSPHRASE: Final = "correct horse battery staple\n"


def everything_killed(logs: Path, *, encrypted: bool) -> Outcome:
    """All daemons of all hosts are killed at once, and started again."""
    with stage(logs, 3, 2, encrypted=encrypted) as swarm:
        hosts = ["m1", "m2", "m3", *swarm.workers]
        swarm.kill(*hosts)
        swarm.helped()
        swarm.start(*hosts)
        swarm.over("m1")
        return swarm.outcome


def lost_majority(logs: Path, *, encrypted: bool) -> Outcome:
    """Two of three managers' hosts burn down. The third goes on alone, and a new one joins it."""
    with stage(logs, 3, 2, encrypted=encrypted, more="--host m4") as swarm:
        swarm.cut("m1", "m2")
        swarm.until("m3", "status", '"Lost quorum"')
        swarm.helped()
        swarm.on("m3", "swarm init --force-new-cluster")
        assert swarm.new_keys("m3")
        swarm.over("m3")
        swarm.lab.start_daemon(swarm.lab.host("m4"), "manager")
        _join(swarm, "m4", "m3", "10.133.0.13")
        swarm.until("m3", "status", "2 of 2 managers reachable")
        return swarm.outcome


def most_managers_dark(logs: Path, *, encrypted: bool) -> Outcome:
    """Three of five managers' hosts are dark, and no worker may be given up for it.

    Two of three on encrypted networks: these may need user-mode-linux, where all daemons share one slow CPU.
    """
    dark, left = (["m1", "m2"], ["m3"]) if encrypted else (["m1", "m2", "m3"], ["m4", "m5"])
    with stage(logs, len(dark + left), 3 if encrypted else 6, encrypted=encrypted) as swarm:
        swarm.cut(*dark)
        *others, alone = left
        swarm.until(alone, "status", '"Lost quorum"')
        swarm.kill(*others)
        swarm.helped()
        swarm.on(alone, "swarm init --force-new-cluster")
        swarm.over(alone)
        assert "down" not in swarm.on(alone, "events --since 10m --until 0s --filter type=node")
        return swarm.outcome


def two_swarms(logs: Path, *, encrypted: bool) -> Outcome:
    """A manager went on alone, and the others come back together: a majority of the former swarm."""
    with stage(logs, 3, 2, encrypted=encrypted) as swarm:
        swarm.cut("m1", "m2")
        swarm.until("m3", "status", '"Lost quorum"')
        swarm.on("m3", "swarm init --force-new-cluster")
        assert swarm.change("m3", "alone")
        swarm.mend("m1", "m2")
        swarm.until("m1", "status", "there are two swarms: m3 forced a new cluster")
        swarm.helped()
        for host in ("m1", "m2"):
            swarm.on(host, "swarm leave --force")
        swarm.over("m3")
        return swarm.outcome


def a_worker_away(logs: Path, *, encrypted: bool) -> Outcome:
    """A worker's cable is pulled until its tasks run elsewhere. Plugged in again, it is taken back."""
    with stage(logs, 3, 2, encrypted=encrypted) as swarm:
        swarm.cut("w1")
        swarm.until("m1", "node ls", "Down")
        swarm.helped()
        swarm.mend("w1")
        swarm.over("m1")
        return swarm.outcome


def locked_managers(logs: Path, *, encrypted: bool) -> Outcome:
    """All managers of an autolocked swarm restart, and wait for the key."""
    with stage(logs, 3, 2, encrypted=encrypted) as swarm:
        swarm.on("m1", "swarm update --autolock")
        key = swarm.on("m1", "swarm unlock-key -q").strip()
        swarm.until("m1", "node ls --filter role=manager --format {{.Lock}}", "current\ncurrent\ncurrent")
        swarm.kill("m1", "m2", "m3")
        swarm.start("m1", "m2", "m3")
        for host in ("m1", "m2", "m3"):
            swarm.until(host, "info", "locked")
        swarm.helped()
        swarm.shell("m1", f"echo {key} | swarmnet swarm unlock")
        swarm.until("m1", "status", "On m2 and m3: `swarmnet swarm unlock`")
        swarm.shell("m2", f"echo {key} | swarmnet swarm unlock")
        swarm.over("m1")
        return swarm.outcome


def an_old_backup(logs: Path, *, encrypted: bool) -> Outcome:
    """All managers are lost with their disks. A new one at a known address is made of a backup, which knows
    neither the keys nor the worker that came since."""
    with stage(logs, 3, 2, encrypted=encrypted, more="--host w3") as swarm:
        backup = _back_up(swarm, "m1", logs)
        assert swarm.change("m1", "since")
        swarm.lab.start_daemon(swarm.lab.host("w3"), "worker")
        _join(swarm, "w3", "m1", "10.133.0.11")
        swarm.on("m1", "key rotate")
        swarm.new_keys("m1")
        swarm.kill("m1", "m2", "m3")
        _empty(swarm, "m1")
        swarm.helped()
        _restore(swarm, "m1", backup)
        for worker in swarm.workers:
            swarm.on("m1", f"node update --availability active {worker}")
        swarm.until("w3", "info", "removed from the swarm")
        _join(swarm, "w3", "m1", "10.133.0.11")
        swarm.over("m1")
        return swarm.outcome


def a_backup_used_twice(logs: Path, *, encrypted: bool) -> Outcome:
    """The manager that was made of a backup is lost as well, and the next one is made of the same file."""
    with stage(logs, 1, 2, encrypted=encrypted) as swarm:
        backup = _back_up(swarm, "m1", logs)
        for _ in range(2):
            swarm.kill("m1")
            _empty(swarm, "m1")
            swarm.helped()
            _restore(swarm, "m1", f"--keep-workers {backup}")
            swarm.over("m1")
        return swarm.outcome


def a_backup_on_two_hosts(logs: Path, *, encrypted: bool) -> Outcome:
    """Both managers are lost, and somebody makes a new one of the same backup on each of their hosts."""
    with stage(logs, 2, 2, encrypted=encrypted) as swarm:
        backup = _back_up(swarm, "m1", logs)
        swarm.kill("m1", "m2")
        for host in ("m1", "m2"):
            _empty(swarm, host)
            swarm.on(host, f"swarm restore {backup}")
        swarm.restored()
        swarm.helped()
        swarm.on("m2", "swarm leave --force")
        for worker in swarm.workers:
            swarm.on("m1", f"node update --availability active {worker}")
        swarm.over("m1")
        return swarm.outcome


def _back_up(swarm: Stage, host: str, logs: Path) -> str:
    """The file, and how to open it."""
    passphrase, backup = logs / "passphrase", logs / "swarm.backup"
    passphrase.write_text(_PASSPHRASE)
    swarm.new_keys(host)
    swarm.on(host, f"swarm backup {backup} --passphrase-file {passphrase}")
    swarm.backed_up()
    return f"{backup} --passphrase-file {passphrase}"


def _restore(swarm: Stage, host: str, backup: str) -> None:
    swarm.on(host, f"swarm restore {backup}")
    swarm.restored()
    assert swarm.new_keys(host), "a number of a key is used for another one"


def _empty(swarm: Stage, host: str) -> None:
    """A new disk for a manager."""
    swarm.shell(host, "rm -r /var/lib/swarmnet/manager")
    swarm.start(host)
    swarm.until(host, "info", "inactive")


def _join(swarm: Stage, host: str, manager: str, address: str) -> None:
    role = "worker" if host.startswith("w") else "manager"
    token = swarm.on(manager, f"swarm join-token -q {role}").strip()
    swarm.until(host, "info", "Swarm:")
    swarm.on(host, f"swarm join --token {token} {address}")


def managers_move_one_by_one(logs: Path, *, encrypted: bool) -> Outcome:
    """The hosts of all managers get new addresses, one after the other."""
    with stage(logs, 3, 2, encrypted=encrypted) as swarm:
        swarm.helped()
        for number, host in enumerate(("m1", "m2", "m3")):
            swarm.shell(host, _new_address(number))
            swarm.until(host, "raft status", f"10.133.0.{81 + number}")  # until then it has not seen it
            swarm.until(host, "status", "3 of 3 managers reachable, m")  # and the name of who leads
        swarm.over("m1")
        return swarm.outcome


def managers_move_together(logs: Path, *, encrypted: bool) -> Outcome:
    """The hosts of all managers get new addresses at once. Before any of them sees that, one is told of the
    others, and workers are of one."""
    with stage(logs, 3, 2, encrypted=encrypted) as swarm:
        for number, host in enumerate(("m1", "m2", "m3")):
            swarm.shell(host, _new_address(number))
        swarm.helped()
        swarm.on("m1", "swarm reconnect 10.133.0.82 10.133.0.83")
        for worker in swarm.workers:
            swarm.on(worker, "swarm reconnect 10.133.0.81")
        swarm.over("m1")
        return swarm.outcome


def _new_address(number: int) -> str:
    return f"ip address flush dev eth0 scope global; ip address add 10.133.0.{81 + number}/24 dev eth0"


def a_backup_elsewhere(logs: Path, *, encrypted: bool) -> Outcome:
    """All managers are lost. A new one is made of a backup at an address that no worker knows."""
    with stage(logs, 3, 2, encrypted=encrypted, more="--host m4") as swarm:
        backup = _back_up(swarm, "m1", logs)
        swarm.cut("m1", "m2", "m3")
        swarm.lab.start_daemon(swarm.lab.host("m4"), "manager")
        swarm.until("m4", "info", "inactive")
        swarm.helped()
        _restore(swarm, "m4", backup)
        for worker in swarm.workers:
            swarm.on(worker, "swarm reconnect 10.133.0.31")
            swarm.on("m4", f"node update --availability active {worker}")
        swarm.over("m4")
        return swarm.outcome


def a_copied_manager(logs: Path, *, encrypted: bool) -> Outcome:
    """A manager's state directory is copied to another host, and both are started."""
    with stage(logs, 3, 2, encrypted=encrypted, more="--host m4") as swarm:
        swarm.kill("m2")
        swarm.shell("m2", f"cp -a /var/lib/swarmnet {logs}/copy")
        swarm.shell("m4", f"cp -a {logs}/copy/. /var/lib/swarmnet")
        swarm.start("m2")
        swarm.until("m1", "status", "3 of 3 managers reachable")
        swarm.lab.start_daemon(swarm.lab.host("m4"), "manager")
        swarm.until("m4", "info", "is running as this manager")
        swarm.helped()
        swarm.on("m4", "swarm leave --force")
        swarm.over("m1")
        swarm.until("m1", "status", "3 of 3 managers reachable")
        return swarm.outcome


def an_old_copy(logs: Path, *, encrypted: bool) -> Outcome:
    """An old copy of a manager's directory is put back, and who has what changed since is off."""
    with stage(logs, 3, 2, encrypted=encrypted) as swarm:
        swarm.kill("m3", "m2")
        swarm.shell("m2", f"cp -a /var/lib/swarmnet {logs}/copy")
        swarm.start("m2")
        eventually(lambda: swarm.change("m1", "since"), "two managers agree")
        swarm.kill("m2", "m1")
        swarm.shell("m2", f"rm -r /var/lib/swarmnet/*; cp -a {logs}/copy/. /var/lib/swarmnet")
        swarm.start("m2", "m3")
        swarm.until("m2", "info", "this state directory is a copy")
        swarm.helped()
        swarm.start("m1")
        swarm.over("m2")
        return swarm.outcome


def a_machine_set_back(logs: Path, *, encrypted: bool) -> Outcome:
    """The disk of a manager's machine is set back to a snapshot, and who has what changed since is off."""
    with stage(logs, 3, 2, encrypted=encrypted) as swarm:
        swarm.kill("m2")
        swarm.shell("m2", f"cp -a /var/lib/swarmnet {logs}/snapshot")
        swarm.start("m2")
        swarm.until("m1", "status", "3 of 3 managers reachable")
        swarm.until("m3", "network ls", _in_use(swarm, "m1"))
        swarm.kill("m3")
        eventually(lambda: swarm.change("m1", "without-m3"), "two managers agree")
        swarm.kill("m2", "m1")
        swarm.shell("m2", f"rm -r /var/lib/swarmnet/*; cp -a {logs}/snapshot/. /var/lib/swarmnet")
        swarm.shell("m2", _AS_ON_A_DISK_SET_BACK)
        swarm.start("m2", "m3")
        swarm.until("m2", "info", "this machine was restored from a snapshot")
        swarm.helped()
        swarm.start("m1")
        swarm.over("m2")
        return swarm.outcome


def _in_use(swarm: Stage, host: str) -> str:
    """Change something for three seconds; the last network's name.

    Managers tell each other once a second how far they are. By that they recognise one that was set back.
    """
    names, last = (f"since-{number}" for number in count()), ""
    end = time.monotonic() + 3

    def used() -> bool:
        nonlocal last
        last = next(names)
        return swarm.change(host, last) and time.monotonic() > end

    eventually(used, f"the swarm can be changed on {host}", TIMEOUT_S)
    return last


_AS_ON_A_DISK_SET_BACK: Final = (
    "cd /var/lib/swarmnet/manager/raft; "
    "birth=\"$(stat -c '%i %W' anchor).$(stat -c %w anchor | sed 's/.*[.]//; s/ .*//')\"; "
    'others=$(tail -n +2 anchor); printf \'%s\\n%s\' "$birth" "$others" > anchor'
)
"""Files that were copied are others; those of a snapshot are not, and a manager can tell."""


def lost_certificates(logs: Path, *, encrypted: bool) -> Outcome:
    """Most managers have lost a part of their state directories, and start with the rest."""
    with stage(logs, 3, 2, encrypted=encrypted) as swarm:
        swarm.kill("m1", "m2")
        for host in ("m1", "m2"):
            swarm.shell(host, "rm -r /var/lib/swarmnet/manager/certificates")
        swarm.helped()
        swarm.start("m1", "m2")
        swarm.over("m1")
        swarm.until("m1", "status", "3 of 3 managers reachable")
        return swarm.outcome


def a_worker_on_another_disk(logs: Path, *, encrypted: bool) -> Outcome:
    """A worker's state directory is copied to a bigger disk, which is mounted in its place."""
    with stage(logs, 3, 2, encrypted=encrypted) as swarm:
        swarm.kill("w1")
        swarm.shell("w1", _ON_ANOTHER_DISK.format(size="1g"))
        swarm.helped()
        swarm.start("w1")
        swarm.until("w1", "info", "Running tasks:       2")
        swarm.over("m1")
        return swarm.outcome


def a_full_disk(logs: Path, *, encrypted: bool) -> Outcome:
    """A manager's disk fills up: `status` on any other tells it before a change is refused."""
    with stage(logs, 3, 2, encrypted=encrypted) as swarm:
        swarm.kill("m2")
        swarm.shell("m2", _ON_ANOTHER_DISK.format(size="96m"))
        swarm.start("m2")
        swarm.until("m1", "status", "3 of 3 managers reachable")
        fill = "fallocate -l $(($(stat -f -c '%a*%S' .) - 2000000)) ballast"
        swarm.shell("m2", f"cd /var/lib/swarmnet; {fill}")
        said = swarm.until("m1", "status", "nearly full: m2 has")
        assert "2 MiB free" in said or "1 MiB free" in said, said
        swarm.helped()
        swarm.shell("m2", "rm /var/lib/swarmnet/ballast")
        swarm.over("m1")
        return swarm.outcome


_ON_ANOTHER_DISK: Final = (
    "mount -t tmpfs -o size={size},mode=700 disk /mnt; cp -a /var/lib/swarmnet/. /mnt;"
    " mount --move /mnt /var/lib/swarmnet"
)
"""Only this host sees the disk, which goes with the lab."""


DRILLS: Final[Mapping[str, Drill]] = {
    disaster.__name__.replace("_", "-"): disaster
    for disaster in (
        everything_killed,
        lost_majority,
        most_managers_dark,
        two_swarms,
        a_worker_away,
        locked_managers,
        an_old_backup,
        a_backup_used_twice,
        a_backup_on_two_hosts,
        a_backup_elsewhere,
        a_copied_manager,
        an_old_copy,
        a_machine_set_back,
        managers_move_one_by_one,
        managers_move_together,
        lost_certificates,
        a_worker_on_another_disk,
        a_full_disk,
    )
}
