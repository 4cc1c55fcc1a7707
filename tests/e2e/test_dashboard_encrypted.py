"""The dashboard of a lab in the ESP kernel, in a browser outside that kernel."""

import subprocess
from pathlib import Path

import pytest
from tests.e2e.browser import Page, browser
from tests.e2e.labs import SWARMNET

# The guest kernel has no standard input, so the test starts each step by creating a file.
SCRIPT = """
swarmnet swarm update --dispatcher-heartbeat 60s
swarmnet network create --opt encrypted secret
swarmnet network create --opt encrypted=false plain
swarmnet service create -q --name web --mode global --network secret --network plain host sleep infinity
swarmnet dashboard --port 0 &
after() { until [ -e "$0/$1" ]; do sleep 0.5; done; }
after rotate; swarmnet key rotate --detach --network secret; echo done
after pause; swarmnet lab pause m1; echo done
after resume; swarmnet lab resume m1; echo done
wait
"""
LAB = "lab run --kernel uml --managers 1 --workers 2 --"
TITLES = "[...document.querySelectorAll('.workers .tunnel title')].map(each => each.textContent).sort()"


def wait_for_tunnels(page: Page, encrypted: str) -> None:
    page.wait_for(f"{TITLES}.join('; ') === 'plain: not encrypted; secret: {encrypted}'")


@pytest.mark.timeout(600)
def test_tunnels_show_their_epochs_and_age_while_the_manager_hangs(tmp_path: Path) -> None:
    argv = [SWARMNET, *LAB.split(), "sh", "-ec", SCRIPT, str(tmp_path)]
    with subprocess.Popen(argv, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True) as lab:

        def read_line(start: str) -> str:
            assert lab.stdout is not None
            return next(line.strip() for line in lab.stdout if line.startswith(start))

        def run(step: str) -> None:
            (tmp_path / step).touch()
            read_line("done")

        try:
            url = read_line("http://")
            with browser(tmp_path / "profile") as page:
                page.set_viewport(1440, 900)
                page.open(url)
                wait_for_tunnels(page, "epoch 1, encrypted")
                run("rotate")
                wait_for_tunnels(page, "epoch 2, encrypted")
                page.wait_for("document.querySelector('.network .epoch')?.textContent === 'epoch 2'")
                run("pause")
                page.wait_for("document.querySelector('.stale .age') && !document.querySelector('.verdict')")
                run("resume")
                page.wait_for("document.querySelector('.contact').textContent === 'Live'")
                wait_for_tunnels(page, "epoch 2, encrypted")
                assert page.errors == []
        finally:
            lab.terminate()
