"""Installs what the labs' kernel needs on this machine, and nothing else.

python -m swarmnet.cli.lab.prepare INSTALLER

`INSTALLER PACKAGE...` installs packages, and `INSTALLER --available PACKAGE` succeeds if it can get that one.
"""

import os
import subprocess
import sys
from collections.abc import Sequence

from swarmnet.cli.lab import kernel, qemu, uml
from swarmnet.core.errors import SwarmnetError
from swarmnet.host.system import distribution


def prepare(installer: str) -> None:
    def install(needs: Sequence[str]) -> None:
        """Try to install the programs. `kernel.choose` names any that are still missing."""
        here = distribution.current()
        for packages in (here.repository_package(*needs).split(), here.packages(*needs)):
            if (
                packages
                and os.geteuid() == 0
                and not subprocess.call([installer, "--available", packages[0]])
            ):
                subprocess.call([installer, *packages])

    kernel.find_system_programs()
    wanted = kernel.requested()
    if wanted == "uml" or (wanted == "auto" and kernel.host_obstacle()):
        install(uml.missing())
    if kernel.resolve(wanted)[0] == "qemu" and qemu.is_supported():
        install(qemu.missing())
    if kernel.choose(wanted) == "qemu":
        qemu.find_kernel()


if __name__ == "__main__":
    try:
        prepare(sys.argv[1])
    except SwarmnetError as error:
        sys.exit(f"Error: {error.message}. {error.hint}")
