"""Probing yields every address and does not wait for unresponsive hosts."""

import asyncio
import errno
import socket
from collections.abc import Iterator
from contextlib import aclosing

import pytest
from tests.support.ports import free_port, silent_address
from tests.support.timeouts import NEVER_S, TIMEOUT_S

from swarmnet.host.aio import reachability
from swarmnet.host.aio.reachability import Port


@pytest.fixture
def silent() -> Iterator[str]:
    with silent_address() as address:
        yield address


@pytest.fixture
def open_() -> Iterator[str]:
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield f"127.0.0.1:{server.getsockname()[1]}"


async def found(*addresses: str) -> list[tuple[str, Port]]:
    async with asyncio.timeout(TIMEOUT_S), aclosing(reachability.probe_addresses(addresses)) as round_:
        return [each async for each in round_]


async def test_each_address_is_yielded_once_with_unresponsive_ones_last(
    silent: str, open_: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    probe = reachability._probe

    async def impatient_with_silent(address: str) -> Port:
        monkeypatch.setattr(reachability, "PROBE_TIMEOUT_S", 0.5 if address == silent else NEVER_S)
        return await probe(address)

    monkeypatch.setattr(reachability, "_probe", impatient_with_silent)
    refusing = f"127.0.0.1:{free_port()}"
    assert await found(silent, refusing, open_, silent) == [
        (refusing, Port.CLOSED),
        (open_, Port.WORTH_TRYING),
        (silent, Port.SILENT),
    ]
    assert await found() == []


async def test_unresponsive_host_does_not_delay_the_others(silent: str, open_: str) -> None:
    async with asyncio.timeout(TIMEOUT_S), aclosing(reachability.probe_addresses([silent, open_])) as round_:
        assert await anext(round_) == (open_, Port.WORTH_TRYING)


async def test_later_addresses_are_not_probed_while_hosts_respond(
    open_: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reachability, "STAGGER_S", NEVER_S)
    with socket.create_server(("127.0.0.1", 0)) as other:
        other.setblocking(False)
        async with aclosing(
            reachability.probe_addresses([open_, f"127.0.0.1:{other.getsockname()[1]}"])
        ) as round_:
            assert await anext(round_) == (open_, Port.WORTH_TRYING)
        with pytest.raises(BlockingIOError):
            other.accept()


async def test_host_answers_by_accepting_or_refusing(open_: str) -> None:
    refusing = f"127.0.0.1:{free_port()}"
    unusable = [open_.replace("127.0.0.1", "localhost"), "127.0.0.1", ""]
    assert await reachability.answering_hosts([open_, refusing, *unusable], TIMEOUT_S) == {open_, refusing}


async def test_silence_is_no_answer(silent: str) -> None:
    assert not await reachability.answering_hosts([silent], 0.05)


@pytest.mark.parametrize("code", [errno.EMFILE, errno.EPERM, errno.EADDRNOTAVAIL, errno.EHOSTUNREACH])
async def test_other_error_is_no_answer(code: int, open_: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail(*_: object) -> None:
        raise OSError(code, "failed")

    monkeypatch.setattr(asyncio, "open_connection", fail)
    assert not await reachability.answering_hosts([open_], TIMEOUT_S)
