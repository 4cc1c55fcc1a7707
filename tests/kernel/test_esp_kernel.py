"""Tests marked `kernel` run on a kernel with ESP, and the ESP check detects it."""

import pytest

from swarmnet.cli.lab import kernel


@pytest.mark.kernel
def test_kernel_supports_esp() -> None:
    assert kernel.has_esp()
    assert kernel.choose("auto") == "host"
