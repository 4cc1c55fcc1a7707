"""Marks the tests that start real tasks as slow."""

from __future__ import annotations

import pytest


def pytest_itemcollected(item: pytest.Item) -> None:
    if "namespace" in getattr(item, "fixturenames", ()):
        item.add_marker(pytest.mark.slow)
