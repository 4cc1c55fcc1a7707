from swarmnet.manager.raft.reads import Reads

PEERS = ("b", "c")
TERM = 3


class Recorder:
    """A leader's reads and their results."""

    def __init__(self) -> None:
        self.reads = Reads()
        self.results: list[tuple[str, bool]] = []

    def ask(self, name: str) -> None:
        self.reads.ask(lambda ok: self.results.append((name, ok)))

    def round(self, now: float, commit_index: int | None = 7) -> list[int]:
        return self.reads.due(TERM, commit_index, now)

    def answer(self, applied_index: int = 7) -> list[tuple[str, bool]]:
        for reader in self.reads.answered(TERM, applied_index, PEERS):
            reader(True)
        self.results, results = [], self.results
        return results


def test_one_round_serves_all_readers_after_quorum_and_apply() -> None:
    a = Recorder()
    a.ask("1")
    a.ask("2")
    (number,) = a.round(0.0)
    assert a.answer() == []
    assert a.reads.replied("b", TERM, number)
    assert a.answer(applied_index=6) == []
    assert a.answer() == [("1", True), ("2", True)]
    assert a.reads.idle


def test_no_probe_is_sent_before_the_commit_index_is_known() -> None:
    a = Recorder()
    a.ask("1")
    assert a.round(0.0, commit_index=None) == []
    assert len(a.round(0.0)) == 1


def test_a_probe_that_got_lost_is_sent_again() -> None:
    a = Recorder()
    a.ask("1")
    first = a.round(0.0)
    assert a.round(0.049) == []
    assert a.round(0.051) == first


def test_a_reply_to_a_later_round_answers_the_earlier_ones() -> None:
    a = Recorder()
    a.ask("lost")
    a.round(0.0)
    a.ask("later")
    (number,) = a.round(0.01)
    a.reads.replied("c", TERM, number)
    assert a.answer() == [("lost", True), ("later", True)]


def test_reply_does_not_count_for_later_rounds_or_other_terms() -> None:
    a = Recorder()
    a.ask("1")
    (first,) = a.round(0.0)
    a.ask("2")
    a.round(0.01)
    assert not a.reads.replied("b", TERM + 1, first)
    assert a.reads.replied("b", TERM, first)
    assert a.answer() == [("1", True)]


def test_reads_of_another_term_fail() -> None:
    a = Recorder()
    a.ask("1")
    a.round(0.0)
    a.ask("2")
    for reader in a.reads.refused(TERM + 1):
        reader(False)
    assert a.answer() == [("1", False)]
    for reader in a.reads.refused(None):
        reader(False)
    assert a.answer() == [("2", False)]
