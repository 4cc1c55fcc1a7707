"""docs/service-reference.md lists exactly the extra capabilities that a service may add."""

import re

from tests.unit.repo.test_destructive_advice import ROOT

from swarmnet.core.orchestrator.privileges import OPTIONAL_CAPABILITIES


def test_manual_lists_the_capabilities_that_cap_add_accepts() -> None:
    page = (ROOT / "docs/service-reference.md").read_text()
    listed = page.partition("It also accepts ")[2].partition(".")[0]
    assert set(re.findall(r"[A-Z_]{4,}", listed)) == OPTIONAL_CAPABILITIES
