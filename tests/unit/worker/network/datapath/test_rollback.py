"""The data path's handling of a host that was restored from a snapshot."""

import errno
from concurrent.futures import Executor
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import Mock

import pytest
from tests.unit.datapath_cases import desired, network

from swarmnet.core.network.datapath.layout import Layout, layout
from swarmnet.worker.network.datapath.writer import Writer
from swarmnet.worker.network.ipsec.ipsec import Ipsec
from swarmnet.worker.network.ipsec.ledger import Ledger
from swarmnet.worker.network.netlink.netlink import Netlink, NetlinkError
from swarmnet.worker.network.netlink.scanner import Scanner

LATER = 1 << 60


def test_repeated_rollback_notice_rereads_the_kernel_only_once(
    tmp_path: Path,
) -> None:
    writer = Writer(tmp_path / "run", tmp_path / "state", Executor(), Scanner(), offload=False)
    writer.ledger = Ledger(tmp_path, tmp_path)
    writer.ipsec = Ipsec(None, writer.ledger, installing=nullcontext)
    writer._actual = Layout()
    assert writer.handle_rollback(LATER)
    assert writer._actual is None
    writer._actual = known = Layout()
    assert not writer.handle_rollback(LATER)
    assert writer._actual is known


def test_rollback_stays_unhandled_if_an_sa_cannot_be_deleted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ledger, netlink = Ledger(tmp_path, tmp_path), Mock(Netlink)
    ipsec, sas = Ipsec(netlink, ledger, installing=nullcontext), layout(desired(network()), 1500).sas.values()
    monkeypatch.setattr(ipsec, "sas", lambda: [(sa, None) for sa in sas])
    netlink.batch.return_value = [None, NetlinkError(errno.EPERM, "not permitted")]
    with pytest.raises(NetlinkError):
        ipsec.handle_rollback(LATER)
    assert ledger.number < LATER
    netlink.batch.return_value = [None, NetlinkError(errno.ESRCH, "no such process")]
    assert ipsec.handle_rollback(LATER)
