"""The dashboard's service map and key panel in a real browser, against synthetic swarms."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import combinations
from typing import NamedTuple

import pytest
from tests.e2e.browser import Page, browser
from tests.e2e.dashboard_server import served
from tests.unit.dashboard_swarm import EPOCH, THIRTY_SERVICES, THREE_TIERS, snapshot, with_flows

from swarmnet.cli.dashboard.snapshot import Snapshot

TWO_FRAMES = "new Promise(done => requestAnimationFrame(() => requestAnimationFrame(() => setTimeout(done))))"
ILLEGIBLE_TEXT = """[...document.querySelectorAll('.card > *, .ports')].filter(text =>
  text.scrollWidth > text.clientWidth
  || parseFloat(getComputedStyle(text).fontSize) * text.getBoundingClientRect().width / text.offsetWidth < 10
).map(text => text.textContent)"""


class Box(NamedTuple):
    name: str
    left: float
    top: float
    right: float
    bottom: float

    def overlaps(self, other: Box) -> bool:
        across = self.left < other.right and other.left < self.right
        return across and self.top < other.bottom and other.top < self.bottom


@pytest.fixture(scope="module")
def page(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Page]:
    with browser(tmp_path_factory.mktemp("profile")) as opened:
        yield opened


@contextmanager
def opened(page: Page, swarm: Snapshot, width: int = 1440) -> Iterator[Callable[[Snapshot], None]]:
    """Open the dashboard of `swarm`, and yield a function that updates it."""
    with served(swarm) as (url, show):
        page.errors.clear()
        page.set_viewport(width, 900)
        page.open(url)
        page.wait_for("document.querySelector('.network') && document.querySelector('.gauges tr')")
        page.evaluate("document.fonts.ready.then(() => true)")
        yield show
        assert page.errors == []
        page.open("about:blank")


def click(page: Page, selector: str, text: str) -> None:
    found = (
        f"[...document.querySelectorAll('{selector}')].find(each => each.textContent === {json.dumps(text)})"
    )
    page.evaluate(f"{found}.click()")
    page.evaluate(TWO_FRAMES)


def each_of(page: Page, selector: str, value: str = "each.textContent") -> list[str]:
    return list(page.evaluate(f"[...document.querySelectorAll('{selector}')].map(each => {value})"))


def boxes(page: Page, selector: str) -> list[Box]:
    sides = "...['left', 'top', 'right', 'bottom'].map(side => each.getBoundingClientRect()[side])"
    found = f"[...document.querySelectorAll('{selector}')].map(each => [each.dataset.card, {sides}])"
    return [Box(*each) for each in page.evaluate(found)]


def cards(page: Page) -> dict[str, Box]:
    return {each.name: each for each in boxes(page, ".card")}


def test_selected_network_is_drawn_from_callers_to_callees(page: Page) -> None:
    with opened(page, with_flows(snapshot(3), f"{THREE_TIERS} cache?api:81")):
        click(page, ".network b", "backend")
        card = cards(page)
        assert card["web"].right < card["api"].left < card["api"].right < card["cache"].left
        assert sorted(each_of(page, ".ports .flow", "`${each.textContent} | ${each.ariaLabel}`")) == [
            "6379/tcp | api → cache 6379/tcp: allowed",
            "6379/tcp | web → cache 6379/tcp: denied",
            "80/tcp | web → api 80/tcp: allowed",
            "81/tcp | cache → api 81/tcp: would be denied",
        ]
        assert len(set(each_of(page, ".drawing .line", "getComputedStyle(each).strokeDasharray"))) == 3
        assert each_of(page, ".idle button") == ["jobs"]

        click(page, ".card b", "api")
        assert each_of(page, ".details", "each.ariaLabel") == ["api"]
        page.press("Escape")
        page.wait_for("!document.querySelector('.details')")
        click(page, ".switch button", "Nodes")
        assert (each_of(page, ".workers b"), cards(page)) == (["w1", "w2", "w3"], {})


@pytest.mark.parametrize("width", [1440, 390])
def test_30_services_are_legible_and_stay_in_place(page: Page, width: int) -> None:
    with opened(page, with_flows(snapshot(3), THIRTY_SERVICES), width) as show:
        click(page, ".network b", "backend")
        assert len(each_of(page, ".card:not(.other), .idle button")) == 30
        assert len(set(each_of(page, ".card b"))) == len(cards(page))
        drawn = boxes(page, ".card, .ports")
        assert [pair for pair in combinations(drawn, 2) if pair[0].overlaps(pair[1])] == []
        assert page.evaluate(ILLEGIBLE_TEXT) == []
        assert page.evaluate("document.documentElement.scrollWidth") == width
        before = cards(page)
        assert before["orders"].right < before["payments"].left

        reordered = " ".join(reversed(THIRTY_SERVICES.replace("admin?", "admin>").split()))
        show(with_flows(snapshot(4), reordered))
        page.wait_for("document.querySelectorAll('.ports .would-deny').length === 1")
        assert cards(page) == before


def test_map_fits_a_phone_and_names_stay_text(page: Page) -> None:
    swarm = with_flows(snapshot(3), "web>api:80 api>constructor:80 api>__proto__:80")
    swarm.flows["net1"].flows[0].source = "<img src=x>"
    with opened(page, swarm, 390):
        click(page, ".network b", "backend")
        assert sorted(each_of(page, ".card b")) == ["<img src=x>", "__proto__", "api", "constructor"]
        for card in cards(page).values():
            assert 0 < card.left < card.right < 390
            assert 0 < card.top < card.bottom < 900


def test_only_encrypted_networks_show_keys_and_epochs_have_a_legend(page: Page) -> None:
    with opened(page, with_flows(snapshot(6), THREE_TIERS, "metrics")) as show:
        assert each_of(page, ".countdown")[0].endswith("of backend")
        assert each_of(page, "[data-scope]", "each.dataset.scope") == ["gossip", "backend", "payments"]
        assert each_of(page, ".topology .legend .epoch") == [str(EPOCH)]
        assert len(set(each_of(page, "aside .legend .epoch", "getComputedStyle(each).color"))) == 4

        click(page, ".network b", "metrics")
        for view in ("Services", "Nodes"):
            click(page, ".switch button", view)
            assert each_of(page, "time, aside .epoch, .centre .epoch, .clear .epoch, .tunnel.ok") == []
            assert each_of(page, ".title small")[0].startswith("not encrypted")

        plain = snapshot(6)
        for network in plain.swarm.networks:
            network.encrypted = False
        show(plain)
        page.press("Escape")
        page.wait_for("document.querySelectorAll('[data-scope]').length === 1")
        assert each_of(page, "time, .network .epoch") == []
