"""Hatchling build hook that compiles the hot modules with mypyc, for wheels.

The sources behave the same. They are used in editable installs, without a compiler, and with
HATCH_BUILD_NO_HOOKS=1. List a module only if a benchmark shows the gain (bench/README.md).
"""

import os
import shlex
import subprocess
import sys
import sysconfig
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

CORE: Final = (
    "audit",
    *(f"network/{each}" for each in ("endpoints", "rules/resolved_names", "gossip/*")),
    *(f"network/{each}" for each in ("dns/messages", "dns/names", "keys/replay")),
    *(f"store/{each}" for each in ("calls", "conflicts", "events", "history", "requests", "state")),
)
MANAGER: Final = ("raft/pending", "raft/results", "store")
WORKER: Final = (
    *(f"dns/{each}" for each in ("forwarder", "poller", "server", "udp_pool", "upstream")),
    *(f"gossip/{each}" for each in ("datagrams", "transport")),
)
GROUPS: Final = {
    "swarmnet_core": [f"core/swarmnet/core/{each}.py" for each in CORE],
    "swarmnet_manager": [f"manager/swarmnet/manager/{each}.py" for each in MANAGER],
    "swarmnet_worker": [f"worker/swarmnet/worker/network/{each}.py" for each in WORKER],
}
"""The source file patterns of each shared library. The libraries are compiled in parallel."""
_DIRECT_CALLS: Final = ("-fno-semantic-interposition", "-fno-plt")
"""With -Bsymbolic, these spare each call a jump through the dynamic linker's table."""
_NO_WARNINGS: Final = ("-w", "-Wno-misleading-indentation")
"""Nobody reads the generated C, and gcc would spend a third of its time on checking the indentation."""


class Compile(BuildHookInterface):  # type: ignore[type-arg]
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        if version == "editable":
            return
        root = Path(self.root)
        groups = {
            name: sorted(str(path.relative_to(root)) for each in patterns for path in root.glob(each))
            for name, patterns in GROUPS.items()
        }
        self._out = TemporaryDirectory()
        try:
            _try_compiler(Path(self._out.name))
            self._notify(
                "compiling gossip, DNS and the store for speed, which takes a minute or two. "
                "Client programs do not need that: set HATCH_BUILD_NO_HOOKS=1 to skip it."
            )
            compiled = _compile(groups, Path(self._out.name))
        except (Exception, SystemExit) as error:  # the latter is mypyc's way to give up
            self._notify(f"without its compiled parts, which are faster: {error}")
            return
        build_data["force_include"] |= compiled
        build_data |= {"pure_python": False, "infer_tag": True}

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        if version != "editable":
            self._out.cleanup()

    def _notify(self, message: str) -> None:
        """Write to the build's output, and also to the terminal, because pip and uv hide that output."""
        line = f"swarmnet: {message}"
        self.app.display_warning(line)
        if os.name != "posix" or sys.stderr.isatty():
            return
        with suppress(OSError), open(os.open("/dev/tty", os.O_WRONLY), "w") as terminal:
            if os.tcgetpgrp(terminal.fileno()) == os.getpgrp():  # writing can stop a background job
                terminal.write(f"\n{line}\n")


def _try_compiler(out: Path) -> None:
    """Raise OSError if no C compiler can build extension modules, before mypyc does its work."""
    compiler = os.environ.get("CC") or sysconfig.get_config_var("CC") or "cc"
    folders = {f"-I{sysconfig.get_path(each)}" for each in ("include", "platinclude")}
    argv = [*shlex.split(compiler), *folders, "-shared", "-fPIC", "-x", "c", "-", "-o", str(out / "tried.so")]
    try:
        subprocess.run(argv, input=b"#include <Python.h>\n", capture_output=True, check=True)
    except FileNotFoundError:
        raise OSError(f"there is no C compiler {argv[0]!r} (on Debian: gcc and python3-dev)") from None
    except subprocess.CalledProcessError as error:
        said = error.stderr.decode(errors="replace").strip().splitlines()
        why = next((line for line in said if "error" in line), f"exit status {error.returncode}")
        raise OSError(f"{argv[0]} cannot compile for Python (on Debian: python3-dev): {why}") from None


def _compile(groups: dict[str, list[str]], out: Path) -> dict[str, str]:
    """Compile the groups, and return each built file's path in the wheel. More than -O1 runs no faster."""
    from mypyc.build import mypycify
    from setuptools import Distribution
    from setuptools.command.build_ext import build_ext

    modules = mypycify(
        [path for paths in groups.values() for path in paths],
        opt_level="1",
        debug_level="0",
        target_dir=str(out / "c"),
        separate=[(paths, name) for name, paths in groups.items()],
    )
    for module in modules:
        module.extra_compile_args = [*module.extra_compile_args, *_DIRECT_CALLS, *_NO_WARNINGS]
        module.extra_link_args = [*module.extra_link_args, "-Wl,-Bsymbolic"]
    command = build_ext(Distribution({"ext_modules": modules}))
    command.parallel = len(groups)
    command.build_lib, command.build_temp = str(out / "lib"), str(out / "objects")
    command.ensure_finalized()
    command.run()
    return {name: str(Path(name).relative_to(out / "lib")) for name in command.get_outputs()}
