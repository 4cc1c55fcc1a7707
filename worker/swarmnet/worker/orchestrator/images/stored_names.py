"""The names of the images in the store. One that is too long for its directory is in a file inside."""

from contextlib import suppress
from pathlib import Path
from typing import Final

from swarmnet.core.orchestrator import image_names
from swarmnet.host.system.files import replace_file

_FILE: Final = "name"


def record_name(layout: Path, target: Path, name: str) -> None:
    """Prepare a layout to be renamed to `target`, so that `name_of` returns `name`."""
    if image_names.is_shortened(target.name):
        replace_file(layout / _FILE, name.encode())


def name_of(folder: Path) -> str:
    """Return the name of the image in a directory of the store, with its digest if it was pulled."""
    if image_names.is_shortened(folder.name):
        with suppress(OSError, ValueError):  # a damaged image can still be listed and removed
            return (folder / _FILE).read_text()
    return image_names.name_of(folder.name)
