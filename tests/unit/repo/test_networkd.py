"""The package's systemd-networkd file matches the worker's links and no others."""

from configparser import ConfigParser
from fnmatch import fnmatchcase
from pathlib import Path

import pytest

from swarmnet.core.ids import make_id
from swarmnet.core.network.datapath.desired import sandbox_name
from swarmnet.core.network.datapath.egress import EGRESS

FILE = Path(__file__).parents[3] / "packaging/network/05-swarmnet.network"


@pytest.mark.parametrize(
    ("link", "matches"),
    [
        (EGRESS, True),
        (sandbox_name(make_id(bytes(16))), True),
        *((each, False) for each in ("eth0", "docker0", "t-1")),
    ],
)
def test_file_matches_only_the_workers_links(link: str, matches: bool) -> None:
    parser = ConfigParser()
    parser.optionxform = str  # type: ignore[assignment,method-assign]
    parser.read(FILE)
    assert parser["Link"]["Unmanaged"] == "yes"
    assert any(fnmatchcase(link, each) for each in parser["Match"]["Name"].split()) is matches
