"""Options of `docker run` that `swarmnet run` has not: where they lead instead."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

_ENGINE: Final = (
    "Containers of an engine have it: `docker run --network NETWORK IMAGE`, through `swarmnet docker-api` on "
    "this host."
)
_ADDRESS: Final = (
    "Leave it out: the swarm chooses addresses, and `swarmnet network create --subnet` their range."
)
_SERVICE: Final = "Make it a service: `swarmnet service create --publish 8080:80 --network NETWORK IMAGE`."
_NAMED: Final = (
    "Make it a service, which others find by its name: `swarmnet service create --name NAME IMAGE`."
)
_WINDOWS: Final = "Leave it out: it is for Windows."
_OUTPUT: Final = (
    "What it writes comes here. A service has logs: `swarmnet service create --log-driver DRIVER IMAGE`."
)
_HOSTNAME: Final = "Write --name, which is its host name, too."
_MOUNT: Final = "Write --mount type=volume,source=NAME,target=/PATH; type=bind for a path of the host."

_HINTS: Final[Mapping[str, str]] = {
    "--annotation --blkio-weight --blkio-weight-device --cgroup-parent --cgroupns --cidfile --cpu-rt-period "
    "--cpu-rt-runtime --cpu-shares -c --cpuset-cpus --cpuset-mems --device --device-cgroup-rule "
    "--device-read-bps --device-read-iops --device-write-bps --device-write-iops --gpus --ipc "
    "--kernel-memory --memory-reservation --oom-kill-disable --pid --platform --pull --runtime "
    "--security-opt --shm-size --storage-opt --userns --uts --volumes-from": _ENGINE,
    "--interactive -i --tty -t --attach -a --detach-keys": f"It has no input and no terminal. {_ENGINE}",
    "--detach -d --restart": "What runs in the background is a service: `swarmnet service create IMAGE`.",
    "--ip --ip6 --link-local-ip --mac-address": _ADDRESS,
    "--publish -p --publish-all -P": _SERVICE,
    "--link --network-alias": _NAMED,
    "--expose": "Leave it out: who is on its network reaches all of its ports.",
    "--log-driver --log-opt": _OUTPUT,
    "--cpu-period --cpu-quota": "Write --cpus, e.g. 0.5.",
    "--cpu-count --cpu-percent --io-maxbandwidth --io-maxiops --isolation": _WINDOWS,
    "--hostname --domainname": _HOSTNAME,
    "--label-file": "Write --label KEY=VALUE for each.",
    "--privileged": "Leave it out: with all rights it could undo its network. --cap-add gives it one more.",
    "--disable-content-trust": "Leave it out: nobody checks signatures of images.",
    "--quiet -q": "Leave it out: nothing is said of pulling images.",
    "--sig-proxy": "Leave it out: Ctrl-C ends it, as the end of this command does.",
    "--stop-timeout": "Write --stop-grace-period, e.g. 10s.",
    "--tmpfs": "Write --mount type=tmpfs,target=/PATH.",
    "--use-api-socket": "Write --mount type=bind,source=/run/swarmnet/docker.sock,target=/run/docker.sock.",
    "--volume -v --volume-driver": _MOUNT,
}
RUN: Final[Mapping[str, str]] = {
    option: hint for options, hint in _HINTS.items() for option in options.split()
}
