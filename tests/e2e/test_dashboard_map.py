"""The dashboard's page in a real browser, against synthetic swarms."""

import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from itertools import combinations
from typing import NamedTuple

import pytest
from tests.e2e.browser import Page, browser
from tests.e2e.dashboard_server import served
from tests.unit.dashboard_swarm import EPOCH, THIRTY_SERVICES, THREE_TIERS, snapshot, with_exit, with_flows
from tests.unit.sample_swarm import NOW_S

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.dashboard.snapshot import Snapshot
from swarmnet.core.errors import Unavailable

TWO_FRAMES = "new Promise(done => requestAnimationFrame(() => requestAnimationFrame(() => setTimeout(done))))"
ILLEGIBLE_TEXT = """[...document.querySelectorAll('.card > *, .ports')].filter(text =>
  text.scrollWidth > text.clientWidth
  || parseFloat(getComputedStyle(text).fontSize) * text.getBoundingClientRect().width / text.offsetWidth < 10
).map(text => text.textContent)"""

LONG_NAME = "production_payments_reconciliation_{}_worker_eu_central_{:02}"
CUT_OFF = """[...document.querySelectorAll('.item b, aside, .details, .remarks, .title, html')]
  .filter(each => each.scrollWidth > each.clientWidth).map(each => each.className || each.tagName)"""
FOCUS = "document.activeElement.dataset.service ?? document.activeElement.ariaLabel"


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


def test_old_data_is_dimmed_with_its_age_and_gets_no_verdict(page: Page) -> None:
    swarm = with_exit(snapshot(3), types.RESTART_CONDITION_ANY)
    with opened(page, swarm) as show:
        assert each_of(page, ".verdict, .contact, .age, .remarks b") == ["1 problem", "Live", "services"]
        show(replace(swarm, current_at=NOW_S - 120, expires_at=NOW_S + 1))  # then silence
        page.wait_for("document.querySelector('.stale')")
        shown = each_of(page, ".verdict, .contact, .age, .remarks b")
        assert shown == ["This data is 2 min old", "No news from the managers"]
        assert each_of(page, "main", "getComputedStyle(each).opacity") == ["0.6"]
        assert "leader" not in each_of(page, ".managers small, aside td")

        show(replace(swarm, expires_at=NOW_S, errors=[Unavailable("nobody answers", hint="Start one.")]))
        page.wait_for("document.querySelector('.remarks')")
        assert each_of(page, ".verdict, .remarks b") == ["dashboard"]
        show(snapshot(3))
        page.wait_for("document.querySelector('.verdict')?.textContent === 'Healthy'")
        assert each_of(page, ".stale, .age") == []


def test_new_url_of_a_restarted_dashboard_works_in_the_same_tab(page: Page) -> None:
    with served(snapshot(3)) as (url, _):
        page.open(url.replace("#token", "#earlier"))
        page.wait_for("document.querySelector('.contact')?.textContent.includes('expired')")
        assert each_of(page, ".verdict") == []
        page.open_after_reload(url)
        page.wait_for("document.querySelector('.contact')?.textContent === 'Live'")
        page.open("about:blank")


def test_server_that_exits_with_0_shows_its_exit_and_log_and_a_one_shot_is_completed(page: Page) -> None:
    with opened(page, with_exit(snapshot(3), types.RESTART_CONDITION_ANY)) as show:
        assert each_of(page, "li:first-child > .service.broken em") == ["the command ended with 0"]
        click(page, ".service b", "jobs")
        assert page.wait_for("document.querySelector('.log pre')?.textContent") == "output of jobs1"
        show(with_exit(snapshot(3), types.RESTART_CONDITION_NONE))
        page.wait_for("document.querySelector('[data-service=jobs].ok')")
        assert each_of(page, ".verdict, [data-service=jobs] small") == ["Healthy", "completed · host"]
        assert each_of(page, ".problems button") == ["Log"]


def with_long_names() -> Snapshot:
    names = [LONG_NAME.format(kind, i) for kind in ("a", "b") for i in range(3)]
    swarm = with_flows(snapshot(3), " ".join(f"{each}!web:80" for each in names))
    for name, network, key in zip(names, swarm.swarm.networks, swarm.swarm.keys[1:], strict=False):
        network.name = key.name = name
    swarm.swarm.services[-1].running = 0
    return swarm


@pytest.mark.parametrize("width", [1280, 390])
def test_long_names_are_shown_whole(page: Page, width: int) -> None:
    with opened(page, with_long_names(), width):
        for selector, name in (".service b", LONG_NAME.format("b", 2)), (".workers b", "w1"):
            click(page, selector, name)
            assert (each_of(page, ".details", "each.ariaLabel"), page.evaluate(CUT_OFF)) == ([name], [])
        click(page, ".network b", LONG_NAME.format("a", 0))
        assert len(set(each_of(page, ".card b"))) == 7
        assert page.evaluate(CUT_OFF) == []


@pytest.mark.parametrize(("selector", "name"), [(".network b", "payments"), (".workers b", "w3")])
def test_removing_the_selected_object_ends_the_selection(page: Page, selector: str, name: str) -> None:
    with opened(page, snapshot(3)) as show:
        click(page, selector, name)
        smaller = snapshot(2)
        show(replace(smaller, swarm=replace(smaller.swarm, networks=smaller.swarm.networks[:1])))
        page.wait_for("document.querySelectorAll('.network, .workers .node').length === 3")
        assert (each_of(page, ".dim, .faint"), each_of(page, ".workers .tunnel text")) == ([], [str(EPOCH)])


def test_focus_enters_the_details_and_returns(page: Page) -> None:
    with opened(page, snapshot(3)):
        page.evaluate("document.querySelector('[data-service=api]').focus()")
        page.press("Enter")
        page.wait_for("document.querySelector('.details')")
        page.press("Tab")
        assert page.evaluate(FOCUS) == "Close"
        page.press("Escape")
        page.wait_for("!document.querySelector('.details')")
        assert page.evaluate(FOCUS) == "api"

        page.press("/")
        page.call("Input.insertText", text=" cache ")
        assert page.wait_for("document.querySelector('.details')?.ariaLabel") == "cache"
        assert page.evaluate("document.activeElement.value") == " cache "


def test_flows_have_an_age_and_one_that_is_allowed_now_leaves_the_denied_ones(page: Page) -> None:
    swarm = with_flows(snapshot(3), "web!cache:6379 web!api:80 web>api:80")
    swarm.flows["net1"].flows[-1].last_seen.seconds += 150
    with opened(page, swarm):
        click(page, ".network b", "backend")
        assert each_of(page, ".flows li") == ["web → cache 6379/tcp: denied 5 min ago"]
        click(page, ".card b", "api")
        assert each_of(page, ".flows li") == [
            "web → api 80/tcp: denied 5 min ago, allowed since",
            "web → api 80/tcp: allowed 2 min ago",
        ]


def test_drained_worker_stands_out(page: Page) -> None:
    swarm = snapshot(3)
    swarm.swarm.nodes[3].node.availability = types.AVAILABILITY_DRAIN
    with opened(page, swarm):
        drained, *others = each_of(page, ".workers .node", "getComputedStyle(each).borderColor")
        assert drained not in others
        assert each_of(page, "[data-node=w1]", "each.ariaLabel") == ["w1, drained, 2 tasks"]
