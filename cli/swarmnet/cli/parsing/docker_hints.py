"""Hints for docker commands and options that swarmnet lacks. Imported only after a usage error."""

from collections.abc import Mapping
from typing import Final

_WINDOWS_ONLY: Final = "Omit it: it applies only to Windows."

# Options of `docker run`
_ENGINE: Final = (
    "Use a Docker container instead: `docker run --network NETWORK IMAGE`, through `swarmnet docker-api` on "
    "this host."
)
_ADDRESS: Final = "Omit it: addresses are allocated automatically from `swarmnet network create --subnet`."
_SERVICE: Final = "Use a service: `swarmnet service create --publish 8080:80 --network NETWORK IMAGE`."
_NAMED: Final = "Use a service, which is discoverable by name: `swarmnet service create --name NAME IMAGE`."
_OUTPUT: Final = (
    "`run` prints the output directly. For logs, use `swarmnet service create --log-driver DRIVER IMAGE`."
)
_HOSTNAME: Final = "Use --name, which also sets the hostname."
_RUN_MOUNT: Final = "Use --mount type=volume,source=NAME,target=/PATH, or type=bind for a host path."

_RUN_HINTS: Final[Mapping[str, str]] = {
    "--annotation --blkio-weight --blkio-weight-device --cgroup-parent --cgroupns --cidfile --cpu-rt-period "
    "--cpu-rt-runtime --cpu-shares -c --cpuset-cpus --cpuset-mems --device --device-cgroup-rule "
    "--device-read-bps --device-read-iops --device-write-bps --device-write-iops --gpus --ipc "
    "--kernel-memory --memory-reservation --oom-kill-disable --pid --platform --pull --runtime "
    "--security-opt --shm-size --storage-opt --userns --uts --volumes-from": _ENGINE,
    "--interactive -i --tty -t --attach -a --detach-keys": f"`run` has no input and no terminal. {_ENGINE}",
    "--detach -d --restart": "To run in the background, use a service: `swarmnet service create IMAGE`.",
    "--ip --ip6 --link-local-ip --mac-address": _ADDRESS,
    "--publish -p --publish-all -P": _SERVICE,
    "--link --network-alias": _NAMED,
    "--expose": "Omit it: all ports are reachable from the same network.",
    "--log-driver --log-opt": _OUTPUT,
    "--cpu-period --cpu-quota": "Use --cpus, e.g. 0.5.",
    "--cpu-count --cpu-percent --io-maxbandwidth --io-maxiops --isolation": _WINDOWS_ONLY,
    "--hostname --domainname": _HOSTNAME,
    "--label-file": "Use --label KEY=VALUE for each label.",
    "--privileged": "Omit it: a privileged command could reconfigure its network. Use --cap-add instead.",
    "--disable-content-trust": "Omit it: image signatures are not verified.",
    "--quiet -q": "Omit it: pull progress is never shown.",
    "--sig-proxy": "Omit it: signals are always forwarded.",
    "--stop-timeout": "Use --stop-grace-period, e.g. 10s.",
    "--tmpfs": "Use --mount type=tmpfs,target=/PATH.",
    "--use-api-socket": "Use --mount type=bind,source=/run/swarmnet/docker.sock,target=/run/docker.sock.",
    "--volume -v --volume-driver": _RUN_MOUNT,
}
_RUN: Final[Mapping[str, str]] = {
    option: hint for options, hint in _RUN_HINTS.items() for option in options.split()
}


# Other commands and options
_MANAGER: Final = (
    "This is a daemon option: use `swarmnet-manager {0}`, or edit /etc/default/swarmnet and set "
    "SWARMNET_MANAGER_OPTIONS."
)
_WORKER: Final = _MANAGER.replace("manager", "worker").replace("MANAGER", "WORKER")
_BOTH: Final = (
    "This is a daemon option: use `swarmnet-worker {0}` and `swarmnet-manager {0}`, or edit "
    "/etc/default/swarmnet and set SWARMNET_WORKER_OPTIONS and SWARMNET_MANAGER_OPTIONS."
)
_PULL: Final = (
    "Workers with a Docker engine (--docker-host) pull images for `swarmnet service create IMAGE`. For other "
    "workers, run `docker save IMAGE | swarmnet image load --all`."
)
_STACKS: Final = "Deploy Compose files with `swarmnet stack deploy -c FILE NAME`."
_TASKS: Final = (
    "Containers run as tasks of services. List them with `swarmnet service ls`, `swarmnet ps` or `swarmnet "
    "service ps SERVICE`."
)
_STOP: Final = (
    "Stop a service's tasks with `swarmnet service scale SERVICE=0`, and scale it up to start them."
)
_RESTART: Final = "Restart a service's tasks with `swarmnet service update --force SERVICE`."
_SYSTEM: Final = "Use `swarmnet info` for this host, `swarmnet status` for the swarm, or `swarmnet events`."
_UNUSED: Final = (
    "List them with `swarmnet {0} ls` and remove them with `swarmnet {0} rm`, which refuses any in use."
)

COMMANDS: Final[Mapping[str, str]] = {
    "compose": _STACKS,
    "container": _TASKS,
    "image inspect": "Use `swarmnet image ls --no-trunc --format json`.",
    "image pull": _PULL,
    "images": "Use `swarmnet image ls`.",
    "kill": _STOP,
    "load": "Use `swarmnet image load`, which accepts the same archives.",
    "network connect": "Attach a service with `swarmnet service update --network-add NETWORK SERVICE`.",
    "network prune": _UNUSED.format("network"),
    "pull": _PULL,
    "restart": _RESTART,
    "rmi": "Use `swarmnet image rm`.",
    "start": _STOP,
    "stop": _STOP,
    "system": _SYSTEM,
    "top": "Use `swarmnet stats TASK` for resource usage, or `swarmnet exec TASK ps` for processes.",
    "volume create": "Volumes are created on a node when a task first uses them: "
    "`swarmnet service create --mount type=volume,source=NAME,target=/PATH IMAGE`.",
    "volume update": "Cluster volumes are not supported: each volume is local to its node.",
    "volume prune": _UNUSED.format("volume"),
}

_MOUNT: Final = "Use `{0} type=volume,source=NAME,target=/PATH`, or type=bind for a host path."

_WINDOWS: Final = dict.fromkeys(("--credential-spec", "--isolation"), _WINDOWS_ONLY)

OPTIONS: Final[Mapping[str, Mapping[str, str]]] = {
    "run": _RUN,
    "inspect": dict.fromkeys(("-s", "--size"), "Omit it: sizes of tasks are not reported."),
    "exec": {
        "--privileged": "A command cannot have more privileges than its task, because it could "
        "reconfigure the network.",
        "--detach-keys": "Detach keys are not supported. Close the terminal, or start the command with -d.",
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
        "--details": "Omit it: each line already shows its task and node.",
        "--no-resolve": "Omit it: each line already shows its task ID. Use --no-trunc for the full ID.",
    },
    "service ps": {
        "--no-resolve": "Use --format '{{.ID}} {{.NodeID}} {{.CurrentState}}'.",
    },
    "network create": {
        **dict.fromkeys(
            ("--config-from", "--config-only"),
            "Omit it, and give the options to each network. All nodes get them from the managers.",
        ),
        **dict.fromkeys(
            ("--ipam-driver", "--ipam-opt"),
            "Omit it: the managers allocate addresses. See --subnet, --ip-range and --aux-address.",
        ),
        "--ipv4": "Omit it: --subnet determines the address families.",
        "--encrypted": "Use --opt encrypted.",
        **dict.fromkeys(("--allow-from", "--allow-from-add"), "Use --opt allow-from=SOURCE[:PORTS]."),
    },
    "network update": {"--encrypted": "Use --opt encrypted."},
    "network inspect": {
        **dict.fromkeys(
            ("-v", "--verbose"), "Omit it. Run `swarmnet service ps SERVICE` to see where tasks run."
        ),
    },
    "secret create": {
        **dict.fromkeys(("-d", "--driver"), "Omit it: the managers store secrets, encrypted."),
    },
    "volume ls": {
        "--cluster": "Omit it: volumes are local to nodes. To share one, use `--mount` with "
        "volume-opt=type=nfs.",
    },
}
"""Hints for unsupported options, by command and by the option name that click reports."""
