"""Tests marked `kernel` run on a kernel with ESP, and the ESP check detects it."""

from __future__ import annotations

import pytest

from swarmnet.cli.lab import kernel


@pytest.mark.kernel
def test_kernel_supports_esp() -> None:
    assert kernel.has_esp()
    assert kernel.choose("auto") == "host"
