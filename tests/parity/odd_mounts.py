"""Mounts that no generated service has. Each list is one service's, and they run in this order."""

from pathlib import Path
from typing import Final

from tests.parity.services import Service

from swarmnet.api.v1 import types_pb2 as types

_FILL: Final = """
cd "$0"; busybox mkdir -p site/deep empty unfilled 'a b,c'; echo page >site/deep/page
for each in site/deep:inside site/../site:back ..:up /etc:absolute loop:loop nowhere:dangling; do
  busybox ln -s "${each%:*}" "${each#*:}"
done
"""
_REPORT: Final = r"""
for target; do
  files=$(busybox find "$target" -exec busybox stat -c '%n %F %a %u' {} + | busybox sort | busybox xargs)
  printf 'files in %s\t%s\n' "$target" "$files"
  printf 'writes to %s\t%s\n' "$target" "$(busybox touch "$target" 2>&- && echo yes)"
done
printf 'ready\t\n'
"""
_BIND, _TMPFS = types.MOUNT_TYPE_BIND, types.MOUNT_TYPE_TMPFS
_SEED: Final = 10**9
"""It names the one image of these services, apart from the generated ones."""
_APP: Final = "/var/lib/app"
"""A directory that has files in the image."""


def _part(subpath: str, target: str = "/mnt", **fields: object) -> types.Mount:
    return types.Mount(**{"source": "odd", "target": target, "volume_subpath": subpath} | fields)  # type: ignore[arg-type]


def _mounts(host_folder: Path) -> list[tuple[bool, list[types.Mount]]]:
    """Return each service's mounts, after whether its task can start."""
    bound = {"source": "bound", "volume_options": {"type": "none", "o": "bind", "device": str(host_folder)}}
    memory = {"type": "tmpfs", "device": "tmpfs", "o": "size=1m,mode=750,uid=1000"}
    usable = ("site", "site/deep/page", "./site//deep/", "missing/../site", "inside", "back", "a b,c", ".")
    return [
        (True, [_part(each, f"/mnt/{number}") for number, each in enumerate(usable)]),
        (True, [_part("site", read_only=True), _part("site/deep", "/mnt/deep")]),
        (True, [_part("empty", _APP)]),
        (True, [_part("unfilled", _APP, volume_nocopy=True), _part("", "/whole")]),
        (True, [_part("site", _APP), _part("folder", **bound)]),
        *(
            (False, [_part(each)])
            for each in ("missing", "up", "absolute", "loop", "dangling", "site/deep/page/x")
        ),
        (False, [_part("site", source="new")]),
        (True, [_part("", "/mnt/./a//", **bound), _part("", "/var/run/linked", read_only=True, **bound)]),
        (True, [_part("", source="memory", volume_options=memory), _part("", "/bound", **bound)]),
        (True, [_part("", "/mnt/inner", source="inner"), types.Mount(type=_TMPFS, target="/mnt")]),
        (
            True,
            [types.Mount(type=_BIND, source=f"{host_folder}//folder/.", target="/new/a b", read_only=True)],
        ),
        (False, [types.Mount(type=_BIND, source=f"{host_folder}/missing", target="/mnt")]),
        (False, [types.Mount(type=_BIND, source=f"{host_folder}/file", target="/etc")]),
        (False, [_part("", "/etc/passwd")]),
    ]


def services(host_folder: Path) -> list[tuple[bool, Service]]:
    """Return a service that fills a volume, and then the odd ones, each after whether its task can start."""
    fill = types.ServiceSpec(mounts=[_part("")], command=["sh", "-c", _FILL + _REPORT, "/mnt", "/mnt"])
    specs = [(True, fill)]
    for starts, mounts in _mounts(host_folder):
        command = ["sh", "-c", _REPORT, "sh", *(each.target for each in mounts)]
        specs.append((starts, types.ServiceSpec(mounts=mounts, command=command)))
    return [(starts, Service(_SEED, is_bare=False, ending="", spec=spec)) for starts, spec in specs]
