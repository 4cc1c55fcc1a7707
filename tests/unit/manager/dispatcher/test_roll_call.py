"""The leader asks workers to answer before it relies on their tasks."""

from types import SimpleNamespace

from swarmnet.manager.dispatcher.roll_call import RollCall


def test_only_a_recent_message_confirms_a_worker():
    asked, now = [], 100.0
    call = RollCall({"a": SimpleNamespace(ask=asked.append)}, lambda: now)
    call.record_contact("a")
    now += 2
    assert call.missing("ab") == call.missing("ab") == {"a": False, "b": False}
    assert len(asked) == 1
    now += 3
    call.record_contact("a")
    assert call.missing("ab") == {"b": True}
