"""A release that words its messages differently."""

from types import FunctionType

from swarmnet.core.compat import wording


def reword(monkeypatch):
    """Change the texts that the product writes, while `compat` still recognizes only the released ones."""
    released = dict(vars(wording))
    for name, value in released.items():
        if isinstance(value, FunctionType):
            monkeypatch.setattr(wording, name, FunctionType(value.__code__, released))
        elif name.isupper() and isinstance(value, str):
            monkeypatch.setattr(wording, name, value.upper())
