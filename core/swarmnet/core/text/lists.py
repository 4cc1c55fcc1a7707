"""Shortening of long lists for messages."""

from collections.abc import Collection


def first_few(names: Collection[str], most: int = 5) -> str:
    """Join the first `most` names with commas, and append the number of the rest."""
    return ", ".join(list(names)[:most]) + (f" and {len(names) - most} more" if len(names) > most else "")
