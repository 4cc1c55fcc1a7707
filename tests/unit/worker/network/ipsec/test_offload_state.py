"""The decision whether batches may reach the kernel's ESP offload."""

import errno
from unittest.mock import Mock

import pytest

from swarmnet.worker.network.ipsec import offload, xfrm
from swarmnet.worker.network.ipsec.ledger import Count
from swarmnet.worker.network.ipsec.offload import Batches, Offload

WRAP = 1 << 32
FAILS = OSError(errno.EROFS, "read-only")


@pytest.mark.parametrize(
    ("wanted", "is_guarded", "is_loaded", "outcome", "state", "splits"),
    [
        (False, False, False, Batches.NONE, "off", False),
        (False, False, False, Batches.CORRECT, "off", True),
        (False, False, False, FAILS, "off", True),
        (False, False, True, Batches.NONE, "off", True),
        (True, False, True, Batches.CORRECT, "no-firewall", True),
        (True, True, True, Batches.CORRECT, "active", False),
        (True, True, True, Batches.FAULTY, "faulty-kernel", True),
        (True, True, True, FAILS, "faulty-kernel", True),
        (True, True, False, Batches.CORRECT, "active", False),
        (True, True, False, Batches.NONE, "no-module", False),
        (True, True, False, FAILS, "no-module", True),
    ],
)
def test_batches_reach_only_a_wanted_and_tested_module(
    monkeypatch, tmp_path, wanted, is_guarded, is_loaded, outcome, state, splits
):
    if is_loaded:
        (tmp_path / "esp4_offload").mkdir()
    monkeypatch.setattr(offload, "_LOADED", tmp_path)
    monkeypatch.setattr(offload, "send_across_wrap", Mock(side_effect=[outcome]))
    monkeypatch.setattr(offload.subprocess, "run", modprobe := Mock())
    calls = []
    host = Offload(calls.append, wanted=wanted)
    host.load(is_guarded=is_guarded)
    for _ in range(2):  # the second reuses the test's outcome
        host.update(4)
    assert (host.state, calls) == (state, [splits] * 2)
    assert modprobe.called == (wanted and is_guarded and not is_loaded)


def test_batches_are_split_if_the_loaded_modules_cannot_be_listed(monkeypatch, tmp_path):
    monkeypatch.setattr(offload, "_LOADED", tmp_path / "missing")
    monkeypatch.setattr(offload, "send_across_wrap", lambda _: Batches.NONE)
    calls = []
    Offload(calls.append, wanted=False).update(4)
    assert calls == [True]


@pytest.mark.parametrize(
    ("sent", "nonce", "verdict"),
    [
        pytest.param(WRAP + 1, lambda n: n, "CORRECT", id="no fault"),
        pytest.param(WRAP + 1, lambda n: n + WRAP * (n == WRAP - 1), "CORRECT", id="one early carry"),
        pytest.param(WRAP + 1, lambda n: n | WRAP, "FAULTY", id="early carry of the batch"),
        pytest.param(WRAP + 1, lambda n: n + 1, "FAULTY", id="the next packet's nonce"),
        pytest.param(1, lambda n: n, "FAULTY", id="no carry in the SA"),
    ],
)
def test_the_known_faults_of_kernels_are_recognised(sent, nonce, verdict):
    packets = [(n % WRAP, nonce(n) ^ 0x1234_5678_9ABC) for n in range(WRAP - 3, WRAP + 2)]
    assert offload.classify(xfrm.SaUse(5, 0, 0, 0, 0, count=Count(sent)), packets).name == verdict


@pytest.mark.parametrize(
    ("counted", "captured", "verdict"),
    [
        pytest.param(10, range(WRAP - 3, WRAP + 2), "NONE", id="each packet counted twice"),
        pytest.param(6, range(WRAP - 3, WRAP + 2), "CORRECT", id="sent as one batch"),
        pytest.param(10, (), "FAULTY", id="nothing captured"),
        pytest.param(10, (WRAP - 1,), "FAULTY", id="only the exception captured"),
    ],
)
def test_batches_are_recognised_by_the_count_and_trusted_only_if_captured(counted, captured, verdict):
    packets = [(n % WRAP, n ^ 0x1234_5678_9ABC) for n in captured]
    assert offload.classify(xfrm.SaUse(counted, 0, 0, 0, 0, count=Count(WRAP + 1)), packets).name == verdict


def test_the_packet_at_the_wrap_may_only_carry_early():
    packets = [(n % WRAP, n + (n == WRAP - 1)) for n in range(WRAP - 3, WRAP + 2)]
    assert offload.classify(xfrm.SaUse(6, 0, 0, 0, 0, count=Count(WRAP + 1)), packets) is Batches.FAULTY
