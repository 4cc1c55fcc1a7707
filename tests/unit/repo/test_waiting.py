"""Many tests assert only through a waiting helper, so each helper must fail when its time is up."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest
from tests.support.waiting import eventually, poll, retry, until, until_notified


async def test_false_condition_fails() -> None:
    with pytest.raises(AssertionError, match="the node is ready"):
        eventually(lambda: False, "the node is ready", 0)
    with pytest.raises(AssertionError):
        await poll(AsyncMock(return_value=[]), 0)
    with pytest.raises(TimeoutError):
        await until(lambda: False, 0)
    with pytest.raises(TimeoutError):
        await until_notified(asyncio.Event(), lambda: False, 0)


async def test_ignored_error_is_raised_if_it_lasts() -> None:
    with pytest.raises(KeyError):
        eventually(Mock(side_effect=KeyError), timeout_s=0, ignoring=(KeyError,))
    with pytest.raises(KeyError):
        await poll(AsyncMock(side_effect=KeyError), 0, ignoring=(KeyError,))
    with pytest.raises(KeyError):
        await retry(AsyncMock(side_effect=KeyError), KeyError, 0)
