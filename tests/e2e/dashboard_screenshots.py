"""Take docs/images/dashboard.png from a lab that runs a small application on an encrypted network.

Run `python -m tests.e2e.dashboard_screenshots`. It needs Debian's optipng, because flat areas and text
compress better in a PNG without filters.
"""

import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

from tests.e2e.browser import browser
from tests.e2e.labs import SWARMNET

_IMAGE: Final = Path(__file__).parents[2] / "docs/images/dashboard.png"
_LAB: Final = "lab run --kernel uml --managers 1 --workers 2 --"
_APPLICATION: Final = """
swarmnet swarm update --dispatcher-heartbeat 60s
swarmnet network create --opt encrypted --opt policy=enforce shop
create() { name=$1; shift; swarmnet service create -q --name $name --network shop "$@"; }
create db --allow-from api:5432 --allow-from jobs:5432 host busybox httpd -f -p 5432
create cache --allow-from api:6379 host busybox httpd -f -p 6379
create api --replicas 2 --allow-from web:8000 host busybox httpd -f -p 8000
create web --replicas 2 host sleep infinity
create jobs host sleep infinity
swarmnet key rotate --network shop
call() { swarmnet exec $1.1 busybox nc -w 3 $2 $3 -e true; }
call web api 8000
call api db 5432
call api cache 6379
call jobs db 5432
call web db 5432 || true
exec swarmnet dashboard --port 0
"""
_NETWORK: Final = "document.querySelector('.network:has(.denied)')"


def _photograph(url: str) -> None:
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as profile, browser(Path(profile)) as page:
        page.set_viewport(1440, 760, "dark")
        page.open(url)
        page.wait_for(f"{_NETWORK}?.querySelector('.epoch') && document.querySelector('.gauges tr')")
        page.evaluate(f"{_NETWORK}.click()")
        page.wait_for("document.querySelector('.card') && document.querySelector('.countdown time')")
        page.screenshot(_IMAGE)
    subprocess.run(["optipng", "-quiet", "-f0", _IMAGE], check=True)


def main() -> None:
    argv = [SWARMNET, *_LAB.split(), "sh", "-ec", _APPLICATION]
    with subprocess.Popen(argv, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True) as lab:
        assert lab.stdout is not None
        for line in lab.stdout:
            sys.stdout.write(line)
            if line.startswith("http://"):
                try:
                    _photograph(line.strip())
                finally:
                    lab.terminate()
                return
    raise SystemExit("the lab ended before the dashboard started")


if __name__ == "__main__":
    main()
