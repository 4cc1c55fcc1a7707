"""Key revocation with real managers: a replaced key is rejected, and no legitimate manager is locked out."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

from tests.e2e.sites import Host, Site, eventually
from tests.e2e.test_certificates import ALLOWED, REFUSED, ROOT
from tests.e2e.test_copied_managers import copy, created, networks
from tests.e2e.test_operate_managers import site, start_swarm, status
from tests.support.timeouts import TIMEOUT_S

__all__ = ["site"]


def certificate(host: Host) -> bytes:
    return (host.folder / "state/certificates/node.pem").read_bytes()


def accepted_at(host: Host, state_dir: Path) -> dict[str, str]:
    """Try the manager identity in `state_dir` on `host`, and return the responses that are not rejections."""
    command = [sys.executable, "-m", "tests.e2e.old_certificate", str(state_dir), "manager", host.address]
    tried = subprocess.run(
        host.site.inside(command), cwd=ROOT, capture_output=True, timeout=TIMEOUT_S, check=True
    )
    answers: dict[str, str] = json.loads(tried.stdout)
    return {
        path: got
        for path, got in answers.items()
        if got not in {*REFUSED, "no connection", *ALLOWED.get(path, ())}
    }


def test_replaced_key_is_rejected_and_lagging_manager_catches_up(site: Site, tmp_path: Path) -> None:
    first, second, third = start_swarm(site, 3)
    eventually(lambda: all(each["Lag"] == 0 for each in status(first)["Managers"]))
    third.kill()
    copy(second.folder / "state", tmp_path / "copy")
    old_root = first.ok("swarm", "ca")
    first.ok("swarm", "ca", "--rotate", "--detach")
    eventually(lambda: "rotated TLS certificates: 2/3" in first.swarmnet("swarm", "ca").err)
    assert accepted_at(first, tmp_path / "copy") == {}  # though the old root is still trusted

    third.start()  # its state lists the keys that the others have replaced
    eventually(lambda: first.ok("swarm", "ca") != old_root)

    third.kill()
    lost = certificate(third)
    shutil.rmtree(third.folder / "state/certificates")
    third.start()
    eventually(lambda: created(first, "later"))
    eventually(lambda: "later" in networks(third))
    assert certificate(third) != lost
