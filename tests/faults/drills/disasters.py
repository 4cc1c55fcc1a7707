"""Disaster recovery drills. Each runs the commands of docs/recovery.md, and is named as in `--only`."""

import time
from collections.abc import Callable, Mapping
from itertools import count
from pathlib import Path
from typing import Final, TypeAlias

from tests.faults.drills.stage import TIMEOUT_S, Outcome, Stage, stage
from tests.support.waiting import eventually

Drill: TypeAlias = Callable[..., Outcome]
_PASSPHRASE: Final = "correct horse battery staple\n"


def everything_killed(logs: Path, *, encrypted: bool) -> Outcome:
    """All daemons on all hosts are killed at the same time and restarted."""
    with stage(logs, 3, 2, encrypted=encrypted) as swarm:
        hosts = ["m1", "m2", "m3", *swarm.workers]
        swarm.kill(*hosts)
        swarm.start_clock()
        swarm.start(*hosts)
        swarm.await_recovery("m1")
        return swarm.outcome


def lost_majority(logs: Path, *, encrypted: bool) -> Outcome:
    """Two of three managers are permanently lost. The third forces a new cluster, and a new manager joins."""
    with stage(logs, 3, 2, encrypted=encrypted, hosts=["m4"]) as swarm:
        swarm.disconnect("m1", "m2")
        swarm.until("m3", "status", '"Lost quorum"')
        swarm.start_clock()
        swarm.on("m3", "swarm init --force-new-cluster")
        assert swarm.record_keys("m3")
        swarm.await_recovery("m3")
        swarm.await_forward_secrecy("m3")
        swarm.lab.start("m4", daemon="manager")
        _join(swarm, "m4", "m3", "10.133.0.13")
        swarm.until("m3", "status", "2 of 2 managers reachable")
        return swarm.outcome


def most_managers_dark(logs: Path, *, encrypted: bool) -> Outcome:
    """Three of five managers are unreachable. No worker may be marked down during the recovery.

    Encrypted runs use two of three, because under user-mode-linux all daemons share one slow CPU.
    """
    unreachable, left = (["m1", "m2"], ["m3"]) if encrypted else (["m1", "m2", "m3"], ["m4", "m5"])
    with stage(logs, len(unreachable + left), 3 if encrypted else 6, encrypted=encrypted) as swarm:
        swarm.disconnect(*unreachable)
        *others, alone = left
        swarm.until(alone, "status", '"Lost quorum"')
        swarm.kill(*others)
        swarm.start_clock()
        swarm.on(alone, "swarm init --force-new-cluster")
        swarm.await_recovery(alone)
        assert "down" not in swarm.on(alone, "events --since 10m --until 0s --filter type=node")
        return swarm.outcome


def two_swarms(logs: Path, *, encrypted: bool) -> Outcome:
    """One manager forces a new cluster, then the other two return as a majority of the former swarm."""
    with stage(logs, 3, 2, encrypted=encrypted) as swarm:
        swarm.disconnect("m1", "m2")
        swarm.until("m3", "status", '"Lost quorum"')
        swarm.on("m3", "swarm init --force-new-cluster")
        assert swarm.create_network("m3", "alone")
        swarm.reconnect("m1", "m2")
        swarm.until("m1", "status", "there are two swarms: m3 forced a new cluster")
        swarm.start_clock()
        for host in ("m1", "m2"):
            swarm.on(host, "swarm leave --force")
        swarm.await_recovery("m3")
        return swarm.outcome


def a_worker_away(logs: Path, *, encrypted: bool) -> Outcome:
    """A worker is disconnected until it is marked down. It rejoins when it is reconnected."""
    with stage(logs, 3, 2, encrypted=encrypted) as swarm:
        swarm.disconnect("w1")
        swarm.until("m1", "node ls", "Down")
        swarm.start_clock()
        swarm.reconnect("w1")
        swarm.await_recovery("m1")
        return swarm.outcome


def locked_managers(logs: Path, *, encrypted: bool) -> Outcome:
    """All managers of an autolocked swarm restart and wait for the unlock key."""
    with stage(logs, 3, 2, encrypted=encrypted) as swarm:
        swarm.on("m1", "swarm update --autolock")
        key = swarm.on("m1", "swarm unlock-key -q").strip()
        swarm.until("m1", "node ls --filter role=manager --format {{.Lock}}", "current\ncurrent\ncurrent")
        swarm.kill("m1", "m2", "m3")
        swarm.start("m1", "m2", "m3")
        for host in ("m1", "m2", "m3"):
            swarm.until(host, "info", "locked")
        swarm.start_clock()
        swarm.shell("m1", f"echo {key} | swarmnet swarm unlock")
        swarm.until("m1", "status", "On m2 and m3: `swarmnet swarm unlock`")
        swarm.shell("m2", f"echo {key} | swarmnet swarm unlock")
        swarm.await_recovery("m1")
        return swarm.outcome


def an_old_backup(logs: Path, *, encrypted: bool) -> Outcome:
    """All managers lose their disks. One is restored at a known address from an outdated backup.

    The backup predates a key rotation and the join of a worker.
    """
    with stage(logs, 3, 2, encrypted=encrypted, hosts=["w3"]) as swarm:
        backup = _back_up(swarm, "m1", logs)
        assert swarm.create_network("m1", "since")
        swarm.lab.start("w3", daemon="worker")
        _join(swarm, "w3", "m1", "10.133.0.11")
        swarm.on("m1", "key rotate")
        swarm.record_keys("m1")
        swarm.kill("m1", "m2", "m3")
        _start_empty(swarm, "m1")
        swarm.start_clock()
        _restore(swarm, "m1", backup)
        for worker in swarm.workers:
            swarm.on("m1", f"node update --availability active {worker}")
        swarm.until("w3", "info", "removed from the swarm")
        _join(swarm, "w3", "m1", "10.133.0.11")
        swarm.await_recovery("m1")
        swarm.await_forward_secrecy("m1")
        return swarm.outcome


def a_backup_used_twice(logs: Path, *, encrypted: bool) -> Outcome:
    """A manager that was restored from a backup is lost too, and is restored from the same file again."""
    with stage(logs, 1, 2, encrypted=encrypted) as swarm:
        swarm.on("m1", "network create idle")
        backup = _back_up(swarm, "m1", logs)
        if encrypted:  # only a worker's record remains of this
            swarm.on("m1", "service create -q --name brief --network idle host sleep 1d")
            swarm.on("m1", "network update --opt encrypted idle")
            swarm.on("m1", "service rm brief")
        for _ in range(2):
            swarm.kill("m1")
            _start_empty(swarm, "m1")
            swarm.start_clock()
            _restore(swarm, "m1", f"--keep-workers {backup}")
            swarm.await_recovery("m1")
            swarm.await_forward_secrecy("m1")
            swarm.until("m1", "network inspect idle", f'"Encrypted": {str(encrypted).lower()}')
        return swarm.outcome


def a_backup_on_two_hosts(logs: Path, *, encrypted: bool) -> Outcome:
    """Both managers are lost, and the same backup is restored on both hosts."""
    with stage(logs, 2, 2, encrypted=encrypted) as swarm:
        backup = _back_up(swarm, "m1", logs)
        swarm.kill("m1", "m2")
        for host in ("m1", "m2"):
            _start_empty(swarm, host)
            swarm.on(host, f"swarm restore {backup}")
        swarm.record_restore()
        swarm.start_clock()
        swarm.on("m2", "swarm leave --force")
        for worker in swarm.workers:
            swarm.on("m1", f"node update --availability active {worker}")
        swarm.await_recovery("m1")
        return swarm.outcome


def _back_up(swarm: Stage, host: str, logs: Path) -> str:
    """Create a backup, and return the arguments with which `swarm restore` reads it."""
    passphrase, backup = logs / "passphrase", logs / "swarm.backup"
    passphrase.write_text(_PASSPHRASE)
    swarm.record_keys(host)
    swarm.on(host, f"swarm backup {backup} --passphrase-file {passphrase}")
    swarm.record_backup()
    return f"{backup} --passphrase-file {passphrase}"


def _restore(swarm: Stage, host: str, backup: str) -> None:
    swarm.on(host, f"swarm restore {backup}")
    swarm.record_restore()
    assert swarm.record_keys(host), "an epoch number was reused for a different key"


def _start_empty(swarm: Stage, host: str) -> None:
    """Start a manager with an empty state directory, as after a disk replacement."""
    swarm.shell(host, "rm -r /var/lib/swarmnet/manager")
    swarm.start(host)
    swarm.until(host, "info", "inactive")


def _join(swarm: Stage, host: str, manager: str, address: str) -> None:
    role = "worker" if host.startswith("w") else "manager"
    token = swarm.on(manager, f"swarm join-token -q {role}").strip()
    swarm.until(host, "info", "Swarm:")
    swarm.on(host, f"swarm join --token {token} {address}")


def managers_move_one_by_one(logs: Path, *, encrypted: bool) -> Outcome:
    """The managers' hosts get new addresses, one after the other."""
    with stage(logs, 3, 2, encrypted=encrypted) as swarm:
        swarm.start_clock()
        for number, host in enumerate(("m1", "m2", "m3")):
            swarm.shell(host, _new_address(number))
            swarm.until(host, "raft status", f"10.133.0.{81 + number}")  # the manager has noticed
            swarm.until(host, "status", "3 of 3 managers reachable, m")  # "m" begins the leader's name
        swarm.await_recovery("m1")
        return swarm.outcome


def managers_move_together(logs: Path, *, encrypted: bool) -> Outcome:
    """All managers' hosts get new addresses at the same time.

    Before any manager notices, `swarm reconnect` points one manager at the others, and the workers at that
    one.
    """
    with stage(logs, 3, 2, encrypted=encrypted) as swarm:
        for number, host in enumerate(("m1", "m2", "m3")):
            swarm.shell(host, _new_address(number))
        swarm.start_clock()
        swarm.on("m1", "swarm reconnect 10.133.0.82 10.133.0.83")
        for worker in swarm.workers:
            swarm.on(worker, "swarm reconnect 10.133.0.81")
        swarm.await_recovery("m1")
        return swarm.outcome


def _new_address(number: int) -> str:
    return f"ip address flush dev eth0 scope global; ip address add 10.133.0.{81 + number}/24 dev eth0"


def a_backup_elsewhere(logs: Path, *, encrypted: bool) -> Outcome:
    """All managers are lost. A backup is restored at an address that no worker knows."""
    with stage(logs, 3, 2, encrypted=encrypted, hosts=["m4"]) as swarm:
        backup = _back_up(swarm, "m1", logs)
        swarm.disconnect("m1", "m2", "m3")
        swarm.lab.start("m4", daemon="manager")
        swarm.until("m4", "info", "inactive")
        swarm.start_clock()
        _restore(swarm, "m4", backup)
        for worker in swarm.workers:
            swarm.on(worker, "swarm reconnect 10.133.0.31")
            swarm.on("m4", f"node update --availability active {worker}")
        swarm.await_recovery("m4")
        return swarm.outcome


def a_copied_manager(logs: Path, *, encrypted: bool) -> Outcome:
    """A manager's state directory is copied to another host, and both are started."""
    with stage(logs, 3, 2, encrypted=encrypted, hosts=["m4"]) as swarm:
        swarm.kill("m2")
        swarm.shell("m2", f"cp -a /var/lib/swarmnet {logs}/copy")
        swarm.shell("m4", f"cp -a {logs}/copy/. /var/lib/swarmnet")
        swarm.start("m2")
        swarm.until("m1", "status", "3 of 3 managers reachable")
        swarm.lab.start("m4", daemon="manager")
        swarm.until("m4", "info", "is running as this manager")
        swarm.start_clock()
        swarm.on("m4", "swarm leave --force")
        swarm.await_recovery("m1")
        swarm.until("m1", "status", "3 of 3 managers reachable")
        return swarm.outcome


def an_old_copy(logs: Path, *, encrypted: bool) -> Outcome:
    """A manager's state directory is replaced by an old copy while the only up-to-date manager is stopped."""
    with stage(logs, 3, 2, encrypted=encrypted) as swarm:
        swarm.kill("m3", "m2")
        swarm.shell("m2", f"cp -a /var/lib/swarmnet {logs}/copy")
        swarm.start("m2")
        eventually(lambda: swarm.create_network("m1", "since"), "two managers agree")
        swarm.kill("m2", "m1")
        swarm.shell("m2", f"rm -r /var/lib/swarmnet/*; cp -a {logs}/copy/. /var/lib/swarmnet")
        swarm.start("m2", "m3")
        swarm.until("m2", "info", "this state directory is a copy")
        swarm.start_clock()
        swarm.start("m1")
        swarm.await_recovery("m2")
        return swarm.outcome


def a_machine_set_back(logs: Path, *, encrypted: bool) -> Outcome:
    """A manager's disk is restored from a snapshot while the only up-to-date manager is stopped."""
    with stage(logs, 3, 2, encrypted=encrypted) as swarm:
        swarm.kill("m2")
        swarm.shell("m2", f"cp -a /var/lib/swarmnet {logs}/snapshot")
        swarm.start("m2")
        swarm.until("m1", "status", "3 of 3 managers reachable")
        swarm.until("m3", "network ls", _keep_changing(swarm, "m1"))
        swarm.kill("m3")
        eventually(lambda: swarm.create_network("m1", "without-m3"), "two managers agree")
        swarm.kill("m2", "m1")
        swarm.shell("m2", f"rm -r /var/lib/swarmnet/*; cp -a {logs}/snapshot/. /var/lib/swarmnet")
        swarm.shell("m2", _FAKE_SNAPSHOT_RESTORE)
        swarm.start("m2", "m3")
        swarm.until("m2", "info", "this machine was restored from a snapshot")
        swarm.start_clock()
        swarm.start("m1")
        swarm.await_recovery("m2")
        return swarm.outcome


def _keep_changing(swarm: Stage, host: str) -> str:
    """Create networks for three seconds, and return the last one's name.

    Managers exchange their log positions once a second, which is how they detect a restored snapshot.
    """
    names, last = (f"since-{number}" for number in count()), ""
    end = time.monotonic() + 3

    def changed_long_enough() -> bool:
        nonlocal last
        last = next(names)
        return swarm.create_network(host, last) and time.monotonic() > end

    eventually(changed_long_enough, f"the swarm can be changed on {host}", TIMEOUT_S)
    return last


_FAKE_SNAPSHOT_RESTORE: Final = (
    "cd /var/lib/swarmnet/manager/raft; "
    "birth=\"$(stat -c '%i %W' anchor).$(stat -c %w anchor | sed 's/.*[.]//; s/ .*//')\"; "
    'others=$(tail -n +2 anchor); printf \'%s\\n%s\' "$birth" "$others" > anchor'
)
"""A script that makes copied files look like a disk snapshot, which keeps inode numbers and birth times."""


def lost_certificates(logs: Path, *, encrypted: bool) -> Outcome:
    """A majority of the managers restart without their certificate directories."""
    with stage(logs, 3, 2, encrypted=encrypted) as swarm:
        swarm.kill("m1", "m2")
        for host in ("m1", "m2"):
            swarm.shell(host, "rm -r /var/lib/swarmnet/manager/certificates")
        swarm.start_clock()
        swarm.start("m1", "m2")
        swarm.await_recovery("m1")
        swarm.until("m1", "status", "3 of 3 managers reachable")
        return swarm.outcome


def a_worker_on_another_disk(logs: Path, *, encrypted: bool) -> Outcome:
    """A worker's state directory is copied to a bigger disk, which is mounted in its place."""
    with stage(logs, 3, 2, encrypted=encrypted) as swarm:
        swarm.kill("w1")
        swarm.shell("w1", _MOVE_TO_NEW_DISK.format(size="1g"))
        swarm.start_clock()
        swarm.start("w1")
        swarm.until("w1", "info", "Running tasks:       2")
        swarm.await_recovery("m1")
        return swarm.outcome


def a_full_disk(logs: Path, *, encrypted: bool) -> Outcome:
    """A manager's disk fills up. `status` on another manager warns before any change is refused."""
    with stage(logs, 3, 2, encrypted=encrypted) as swarm:
        swarm.kill("m2")
        swarm.shell("m2", _MOVE_TO_NEW_DISK.format(size="96m"))
        swarm.start("m2")
        swarm.until("m1", "status", "3 of 3 managers reachable")
        fill = "fallocate -l $(($(stat -f -c '%a*%S' .) - 2000000)) ballast"
        swarm.shell("m2", f"cd /var/lib/swarmnet; {fill}")
        output = swarm.until("m1", "status", "nearly full: m2 has")
        assert "2 MiB free" in output or "1 MiB free" in output, output
        swarm.start_clock()
        swarm.shell("m2", "rm /var/lib/swarmnet/ballast")
        swarm.await_recovery("m1")
        return swarm.outcome


_MOVE_TO_NEW_DISK: Final = (
    "mount -t tmpfs -o size={size},mode=700 disk /mnt; cp -a /var/lib/swarmnet/. /mnt;"
    " mount --move /mnt /var/lib/swarmnet"
)
"""A script that moves the state directory to a tmpfs, which only this host sees and the lab removes."""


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
