"""The egress subnets that this host last used.

At boot the worker starts before Docker, whose bridges have no routes yet. A new choice could take the subnet
of one of them, and cut off its containers and Docker's routing mesh.
"""

from pathlib import Path

from swarmnet.core.errors import InvalidArgument
from swarmnet.core.network.datapath.egress import parse_subnets
from swarmnet.host.aio.background_writer import BackgroundWriter
from swarmnet.host.system.files import remove_file, replace_file


class LastSubnets:
    def __init__(self, file: Path) -> None:
        self._file = file
        try:
            self.subnets = parse_subnets(file.read_text().split())
        except OSError, ValueError, InvalidArgument:
            self.subnets = ()
        self._writer = BackgroundWriter(self._write, self.subnets)

    def keep(self, subnets: tuple[str, ...]) -> None:
        """Record the subnets, or with none erase the record."""
        self.subnets = subnets
        self._writer.keep(subnets)

    async def close(self) -> None:
        await self._writer.close()

    def _write(self, subnets: tuple[str, ...]) -> None:
        if subnets:
            replace_file(self._file, " ".join(subnets).encode())
        else:
            remove_file(self._file)
