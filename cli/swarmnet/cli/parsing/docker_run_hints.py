"""Hints for options of `docker run` that `swarmnet run` lacks."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

_ENGINE: Final = (
    "Use a Docker container instead: `docker run --network NETWORK IMAGE`, through `swarmnet docker-api` on "
    "this host."
)
_ADDRESS: Final = "Omit it: addresses are allocated automatically from `swarmnet network create --subnet`."
_SERVICE: Final = "Use a service: `swarmnet service create --publish 8080:80 --network NETWORK IMAGE`."
_NAMED: Final = "Use a service, which is discoverable by name: `swarmnet service create --name NAME IMAGE`."
_WINDOWS: Final = "Omit it: it applies only to Windows."
_OUTPUT: Final = (
    "`run` prints the output directly. For logs, use `swarmnet service create --log-driver DRIVER IMAGE`."
)
_HOSTNAME: Final = "Use --name, which also sets the hostname."
_MOUNT: Final = "Use --mount type=volume,source=NAME,target=/PATH, or type=bind for a host path."

_HINTS: Final[Mapping[str, str]] = {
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
    "--cpu-count --cpu-percent --io-maxbandwidth --io-maxiops --isolation": _WINDOWS,
    "--hostname --domainname": _HOSTNAME,
    "--label-file": "Use --label KEY=VALUE for each label.",
    "--privileged": "Omit it: a privileged command could reconfigure its network. Use --cap-add instead.",
    "--disable-content-trust": "Omit it: image signatures are not verified.",
    "--quiet -q": "Omit it: pull progress is never shown.",
    "--sig-proxy": "Omit it: Ctrl-C always stops the command.",
    "--stop-timeout": "Use --stop-grace-period, e.g. 10s.",
    "--tmpfs": "Use --mount type=tmpfs,target=/PATH.",
    "--use-api-socket": "Use --mount type=bind,source=/run/swarmnet/docker.sock,target=/run/docker.sock.",
    "--volume -v --volume-driver": _MOUNT,
}
RUN: Final[Mapping[str, str]] = {
    option: hint for options, hint in _HINTS.items() for option in options.split()
}
