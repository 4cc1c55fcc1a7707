from pathlib import Path

import pytest

from swarmnet.host.daemon import manual


def test_page_prefers_the_installed_manual(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(manual, "_INSTALLED", tmp_path)
    assert manual.page("install.md") == "docs/install.md"
    (tmp_path / "install.md").touch()
    assert manual.page("install.md") == f"{tmp_path}/install.md"
