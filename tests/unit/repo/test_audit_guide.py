"""The check of the audit guide, which `make check` runs."""

import pytest
from tests.support.audit_guide import problems

FILE = "tests/unit/repo/test_audit_guide.py"
IN_CI = {f"{FILE}::test_existing_names_pass"}
PAGE = f"""
### Replays
**Assumes:** nothing.

| File | Names |
| --- | --- |
| `core/network/keys/replay.py` | `ReplayWindow`, `ReplayWindow.accept` |
| `{FILE}` | `test_existing_names_pass` |
"""


def test_existing_names_pass():
    assert list(problems(PAGE, IN_CI)) == []


@pytest.mark.parametrize(
    ("old", "new", "problem"),
    [
        ("replay.py", "gone.py", "core/network/keys/gone.py does not exist"),
        (".accept", ".gone", "has no ReplayWindow.gone"),
        ("ReplayWindow.accept", "accept", "has no accept"),
        ("existing_names_pass", "gone", "has no test_gone"),
        ("existing_names_pass", "outdated_guide_is_reported", ".ci/run does not run"),
        (f"| `{FILE}`", "", "Replays: needs"),
        ("**Assumes:**", "", "Replays: needs"),
        ("###", "##", "no promise"),
    ],
)
def test_outdated_guide_is_reported(old, new, problem):
    (found,) = problems(PAGE.replace(old, new), IN_CI)
    assert problem in found
