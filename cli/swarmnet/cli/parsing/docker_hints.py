"""What docker's users type that is another here: where it leads instead. Imported when it was typed."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from swarmnet.cli.parsing.docker_run_hints import RUN

_MANAGER: Final = (
    "It is an option of the daemon: `swarmnet-manager {0}`, or in /etc/default/swarmnet "
    "SWARMNET_MANAGER_OPTIONS."
)
_WORKER: Final = _MANAGER.replace("manager", "worker").replace("MANAGER", "WORKER")
_BOTH: Final = (
    "It is an option of the daemons: `swarmnet-worker {0}` and `swarmnet-manager {0}`, or in "
    "/etc/default/swarmnet SWARMNET_WORKER_OPTIONS and SWARMNET_MANAGER_OPTIONS."
)
_PULL: Final = (
    "Workers with an engine (--docker-host) pull what `swarmnet service create IMAGE` needs. The others are "
    "given it: `docker save IMAGE | swarmnet image load --all`."
)
_STACKS: Final = "Stacks run on the whole swarm: `swarmnet stack deploy -c FILE NAME`."
_TASKS: Final = (
    "What runs are tasks of services: `swarmnet service ls` lists these, `swarmnet ps` all tasks, `swarmnet "
    "service ps SERVICE` those of a service."
)
_STOP: Final = (
    "A service stops and starts its tasks: `swarmnet service scale SERVICE=0`, and then as many as before."
)
_RESTART: Final = "`swarmnet service update --force SERVICE` starts its tasks anew."
_SYSTEM: Final = (
    "`swarmnet info` tells of this host's daemon, `swarmnet status` of the swarm, `swarmnet events` what "
    "happens."
)
_UNUSED: Final = (
    "`swarmnet {0} ls` lists them, `swarmnet {0} rm` removes those named, and none that is in use."
)

COMMANDS: Final[Mapping[str, str]] = {
    "compose": _STACKS,
    "container": _TASKS,
    "image inspect": "`swarmnet image ls --no-trunc --format json` tells all that is known.",
    "image prune": _UNUSED.format("image"),
    "image pull": _PULL,
    "images": "`swarmnet image ls` lists those of the nodes' own stores.",
    "kill": _STOP,
    "load": "`swarmnet image load` takes the same archives.",
    "network connect": "Networks are for services: `swarmnet service update --network-add NETWORK SERVICE`.",
    "network prune": _UNUSED.format("network"),
    "pull": _PULL,
    "restart": _RESTART,
    "rmi": "`swarmnet image rm` does it.",
    "start": _STOP,
    "stop": _STOP,
    "system": _SYSTEM,
    "top": "`swarmnet stats TASK` shows what a task uses, `swarmnet exec TASK ps` its processes.",
    "volume create": "A volume is made on the node of the first task that uses it: "
    "`swarmnet service create --mount type=volume,source=NAME,target=/PATH IMAGE`.",
    "volume update": "Volumes are of nodes, and none is the swarm's: leave it out.",
    "volume prune": _UNUSED.format("volume"),
}

_MOUNT: Final = "`{0} type=volume,source=NAME,target=/PATH`; type=bind for a path of the host."

_WINDOWS: Final = dict.fromkeys(("--credential-spec", "--isolation"), "Leave it out: it is for Windows.")

OPTIONS: Final[Mapping[str, Mapping[str, str]]] = {
    "run": RUN,
    "inspect": dict.fromkeys(("-s", "--size"), "Leave it out: tasks have no size of their own."),
    "exec": {
        "--privileged": "A command has no more rights than its task: it could undo the network.",
        "--detach-keys": "No keys detach from a command: close the terminal, or start it with -d.",
    },
    "swarm init": {
        "--advertise-addr": _MANAGER.format("--advertise-addr ADDRESS"),
        "--listen-addr": _MANAGER.format("--listen-addr HOST:PORT"),
        "--data-path-addr": _WORKER.format("--data-path-addr ADDRESS"),
    },
    "swarm join": {
        "--advertise-addr": _BOTH.format("--advertise-addr ADDRESS"),
        "--listen-addr": _MANAGER.format("--listen-addr HOST:PORT"),
        "--data-path-addr": _WORKER.format("--data-path-addr ADDRESS"),
    },
    "service create": {
        **dict.fromkeys(("-v", "--volume"), _MOUNT.format("--mount")),
        **_WINDOWS,
    },
    "service update": {
        **dict.fromkeys(("-v", "--volume"), _MOUNT.format("--mount-add")),
        **_WINDOWS,
    },
    "service logs": {
        "--details": "Leave it out: each line has its task and node already.",
        "--no-resolve": "Leave it out: each line has the id of its task already; --no-trunc shows all of it.",
    },
    "service ps": {
        "--no-resolve": "Write --format '{{.ID}} {{.NodeID}} {{.CurrentState}}'.",
    },
    "network create": {
        **dict.fromkeys(
            ("--config-from", "--config-only"),
            "Leave it out, and create each network with its options: all nodes get them from the managers.",
        ),
        **dict.fromkeys(
            ("--ipam-driver", "--ipam-opt"),
            "Leave it out: the managers choose addresses. --subnet, --ip-range and --aux-address say which.",
        ),
        "--ipv4": "Leave it out: a network has the addresses of its --subnet.",
    },
    "network inspect": {
        **dict.fromkeys(
            ("-v", "--verbose"), "Leave it out: `swarmnet service ps SERVICE` tells where the tasks are."
        ),
    },
    "secret create": {
        **dict.fromkeys(("-d", "--driver"), "Leave it out: the managers keep secrets, sealed."),
    },
    "volume ls": {
        "--cluster": "Leave it out: volumes are of nodes. `--mount` with volume-opt=type=nfs shares one.",
    },
}
"""What options lead to, by command. What is typed in another way, as `-v` without a space, is here by the
name that click gives the option."""
