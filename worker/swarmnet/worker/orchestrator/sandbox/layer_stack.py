"""The directories that make up an image's root file system.

A root is either a complete tree, or a directory named `diff` that holds one layer in overlayfs's format. The
file `lower` next to a `diff` lists the directories below it, relative to the cache that holds them all.
"""

import os

DIFF = "diff"
LOWER = "lower"


def layers_of(root: str) -> list[str]:
    """Return the directories to stack for the image at `root`, highest first."""
    folder, name = os.path.split(root)
    if name != DIFF:
        return [root]
    with open(f"{folder}/{LOWER}", "rb") as file:
        return [root, *(f"{os.path.dirname(folder)}/{os.fsdecode(each)}" for each in file.read().split())]
