"""The rules for starting and stopping tasks, without a lab."""

from dataclasses import replace

import pytest
from tests.explore.model.causes import Life
from tests.explore.model.transitions import Choices, Times
from tests.explore.test_excuses import ENDED, ON_W1, VIRTUAL, accepts, connect, round_of

NEW = Life("a1", "sa", "w1", checks_port=True, created=10, serving=14)
STOPPING = replace(ENDED, alive=14, gone=14)


@pytest.mark.parametrize(
    ("lines", "life", "times", "address", "wrong"),
    [
        ("wait 1", NEW, Times(unchecked=12), VIRTUAL, [11]),
        ("wait 1", NEW, Times(unchecked=12), ON_W1, []),
        ("wait 1", replace(NEW, checks_port=False), Times(unchecked=12), VIRTUAL, []),
        ("wait 1", STOPPING, Times(signalled=12), VIRTUAL, [13]),
        ("kill w3 worker", STOPPING, Times(signalled=12), VIRTUAL, [13]),
        ("kill w3 worker", replace(STOPPING, alive=26, gone=26), Times(signalled=12), VIRTUAL, []),
    ],
)
def test_a_balancer_chooses_a_task_only_while_it_serves(lines, life, times, address, wrong):
    round_ = round_of(lines, life)
    results = (connect(round_, address, at, "a1 80 10.0.0.3")[0] for at in (11, 13))
    assert [each.sent for each in results if any(Choices(round_, {"a1": times}).mistakes(each))] == wrong


def test_late_news_of_a_start_excuses_no_loss_beside_a_steady_task():
    round_ = round_of("service update sa --replicas=3; kill m1 manager", replace(NEW, id="a3"))
    assert not accepts(round_, VIRTUAL, 13)
