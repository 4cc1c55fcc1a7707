"""The check of whether a NIC spreads lanes over its queues."""

import pytest

from swarmnet.cli.doctor.receive_hash import finding

ADDRESSES, ADDRESSES_AND_PORTS = 0x30, 0xF0


@pytest.mark.parametrize(
    ("version", "queues", "fields", "state", "fix"),
    [
        (4, 4, ADDRESSES_AND_PORTS, "ok", ""),
        (4, 4, ADDRESSES, "warning", "ethtool -N eth0 rx-flow-hash udp4 sdfn"),
        (6, 4, ADDRESSES, "warning", "ethtool -N eth0 rx-flow-hash udp6 sdfn"),
        (4, 1, ADDRESSES_AND_PORTS, "warning", "ethtool -L eth0"),
    ],
)
def test_the_finding_follows_the_drivers_answers(version, queues, fields, state, fix):
    answers = {(0x2D, 0): queues, (0x29, 2 if version == 4 else 6): fields}
    found = finding("eth0", version, lambda _, *request: answers[request])
    assert (found.state, fix in found.fix, bool(found.fix)) == (state, True, bool(fix))


def test_a_driver_without_an_answer_is_no_fault():
    found = finding("lo", 4)
    assert (found.state, "does not say" in found.message) == ("ok", True)
