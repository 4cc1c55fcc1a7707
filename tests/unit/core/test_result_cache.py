"""Memoization with one result per key."""

from swarmnet.core.result_cache import ResultCache


def test_function_is_called_only_when_arguments_change() -> None:
    calls: list[tuple[int, str]] = []

    def work(number: int, *, text: str) -> str:
        calls.append((number, text))
        return text * number

    cache = ResultCache(work)
    assert [cache.of("a", 2, text="x"), cache.of("a", 2, text="x"), cache.of("b", 2, text="x")] == ["xx"] * 3
    assert (cache.of("a", 3, text="x"), cache.of("a", 3, text="y")) == ("xxx", "yyy")
    assert calls == [(2, "x"), (2, "x"), (3, "x"), (3, "y")]
    cache.keep_only(["a"])
    cache.of("a", 3, text="y")
    cache.of("b", 2, text="x")
    assert calls[4:] == [(2, "x")]
