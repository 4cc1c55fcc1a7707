"""The flows that a worker keeps in its state directory: one file for each network, and one for egress.

A separate thread writes them, so that a slow or full disk does not hold up the data path.
"""

import time
from collections.abc import Collection, Iterable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

import structlog

from swarmnet.api.v1.flows_pb2 import Flow, FlowsQuestion, NodeFlows
from swarmnet.core.network.enforcement.flow_history import FlowHistory, decode
from swarmnet.host.system.files import replace_file

log = structlog.get_logger()

EGRESS_SCOPE: Final = "egress"
MAX_FORMER_NETWORKS: Final = 256
_MAX_ANSWERED: Final = 10_000
"""Keeps an answer with the longest names within gRPC's message limit."""
_SAVE_COUNTS_S: Final = 600
_CLOSE_TIMEOUT_S: Final = 5


class FlowArchive:
    """Flow histories by scope: a network's ID, or EGRESS_SCOPE. For one thread; raises no disk errors.

    A new flow is saved at once, and mere counts every ten minutes.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._loaded: dict[str, FlowHistory] = {}
        self._unsaved: dict[str, float] = {}
        """The monotonic time at which each changed history is to be saved."""
        self._writes: dict[str, Future[None]] = {}
        self._failed: set[str] = set()
        self._saved: set[str] | None = None
        """The scopes with a file, once listed, so that the data path need not ask a stalled disk."""
        self._writer = ThreadPoolExecutor(1, thread_name_prefix="flow-archive")

    def observe(self, scope: str, elements: Mapping[bytes, Flow], skipped: int = 0) -> None:
        """Record all of the kernel's elements, by their keys, with cumulative counts."""
        with self.editing(scope) as history:
            history.observe(elements, skipped)

    def add(self, scope: str, flows: Iterable[Flow], skipped: int = 0) -> None:
        """Record packets that were not recorded before."""
        with self.editing(scope) as history:
            history.add(flows, skipped)

    def add_egress(self, service_id: str, flows: Iterable[Flow], skipped: int = 0) -> None:
        """Record a service's egress packets that were not recorded before."""
        with self.editing(EGRESS_SCOPE) as history:
            history.add(flows, skipped, service_id)

    def clear_egress(self, services: Collection[str]) -> None:
        with self.editing(EGRESS_SCOPE) as history:
            history.clear(services)

    def prepare(self, question: FlowsQuestion) -> None:
        """Erase the flows that a question asks to clear, and those of the former services of its names."""
        if question.service_ids:
            with self.editing(EGRESS_SCOPE) as history:
                history.follow(dict(question.service_ids))
        if question.clear and question.egress_of:
            self.clear_egress(set(question.egress_of))
        if question.clear and question.network_id:
            with self.editing(question.network_id) as history:
                history.clear()

    @contextmanager
    def editing(self, scope: str) -> Iterator[FlowHistory]:
        history = self._load(scope)
        totals, skipped = dict(history.totals), history.skipped
        context = dict(history.names), history.lost_at
        yield history
        history.trim(time.time())
        if totals.keys() != history.totals.keys() or context != (history.names, history.lost_at):
            self._save(scope)
        elif (totals, skipped) != (history.totals, history.skipped):
            self._unsaved.setdefault(scope, time.monotonic() + _SAVE_COUNTS_S)

    def answer(self, network_id: str, egress_of: Collection[str] = ()) -> NodeFlows:
        """Return the flows of a network, if given, and the egress flows of the named services."""
        self._check_writes()
        answer, sources = NodeFlows(archived=True), set(egress_of)
        for scope in filter(None, (network_id, EGRESS_SCOPE if sources else "")):
            with self.editing(scope) as history:
                answer.unsaved |= scope in self._failed
            part = history.to_message()
            answer.flows.extend(each for each in part.flows if not each.egress or each.source in sources)
            answer.skipped_packets += part.skipped_packets
            if part.lost_at.seconds > answer.lost_at.seconds:
                answer.lost_at.CopyFrom(part.lost_at)
        answer.skipped_packets += sum(each.packets or 1 for each in answer.flows[_MAX_ANSWERED:])
        del answer.flows[_MAX_ANSWERED:]
        return answer

    def scopes(self) -> set[str]:
        if self._saved is None:
            with suppress(OSError):
                self._saved = {each.stem for each in self._folder.glob("*.json")} | self._writes.keys()
        return {*(self._saved or ()), *self._loaded}

    def discard(self, scope: str) -> None:
        if self._load(scope) != FlowHistory():
            self._loaded[scope] = FlowHistory()
            self._save(scope)

    def clear(self) -> None:
        for scope in self.scopes():
            self.discard(scope)
        self.flush()

    def maintain(self, network_ids: Collection[str]) -> None:
        """Save what is due or has failed. Unload networks other than these, and delete the oldest."""
        self._check_writes()
        for scope in self._failed | {each for each, due in self._unsaved.items() if due <= time.monotonic()}:
            self._save(scope)
        in_use = {*network_ids, EGRESS_SCOPE, *self._unsaved, *self._writes}
        for scope in self._loaded.keys() - in_use:
            del self._loaded[scope]
        if len(former := self.scopes() - in_use) > MAX_FORMER_NETWORKS:
            self._writer.submit(_delete_oldest, list(map(self._path, former)))
            self._saved = None

    def flush(self) -> None:
        """Save all changes, and wait a few seconds for the disk."""
        self._check_writes()
        for scope in self._failed | self._unsaved.keys():
            self._save(scope)
        wait(self._writes.values(), _CLOSE_TIMEOUT_S)

    def _path(self, scope: str) -> Path:
        return self._folder / Path(f"{scope}.json").name

    def _load(self, scope: str) -> FlowHistory:
        if self._saved is not None and scope not in self._saved:
            return self._loaded.setdefault(scope, FlowHistory())
        if scope not in self._loaded:
            try:
                self._loaded[scope] = decode(self._path(scope).read_bytes())
            except FileNotFoundError, NotADirectoryError:
                self._loaded[scope] = FlowHistory()
            except (OSError, ValueError) as error:
                log.warning("cannot read saved flows", path=str(self._path(scope)), reason=str(error))
                self._loaded[scope] = FlowHistory(lost_at=int(time.time()))
                self._save(scope)
        return self._loaded[scope]

    def _save(self, scope: str) -> None:
        self._check_writes()
        self._unsaved.pop(scope, None)
        if scope in self._writes:
            self._writes[scope].cancel()
        history = self._loaded[scope]
        data = b"" if history == FlowHistory() else history.encode()
        if self._saved is not None:
            (self._saved.add if data else self._saved.discard)(scope)
        self._writes[scope] = self._writer.submit(_write, self._path(scope), data)

    def _check_writes(self) -> None:
        for scope in [scope for scope, write in self._writes.items() if write.done()]:
            if (error := self._writes.pop(scope).exception()) is None:
                self._failed.discard(scope)
            elif scope not in self._failed:
                self._failed.add(scope)
                log.warning("cannot save flows", path=str(self._path(scope)), reason=str(error))


def _write(path: Path, data: bytes) -> None:
    try:
        if data:
            replace_file(path, data)
        else:
            path.unlink(missing_ok=True)
    finally:  # a partial copy must not take the disk's last space
        path.with_name(f"{path.name}.new").unlink(missing_ok=True)


def _delete_oldest(paths: list[Path]) -> None:
    for path in sorted(paths, key=lambda each: each.stat().st_mtime)[:-MAX_FORMER_NETWORKS]:
        path.unlink()
