"""docs/services.md names the capabilities that a service may ask for, and no others."""

from __future__ import annotations

import re

from tests.unit.repo.test_destructive_advice import ROOT

from swarmnet.core.orchestrator.privileges import MORE_CAPABILITIES


def test_the_page_has_the_capabilities_that_cap_add_takes() -> None:
    page = (ROOT / "docs/services.md").read_text()
    listed = page.partition("It also accepts ")[2].partition(".")[0]
    assert set(re.findall(r"[A-Z_]{4,}", listed)) == MORE_CAPABILITIES
