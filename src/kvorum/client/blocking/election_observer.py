"""Observes leader changes in an election, for an application without an event loop."""

from __future__ import annotations

from kvorum.client.aio import election_observer
from kvorum.client.blocking.transport import Transport
from kvorum.client.operations.kv import SessionWithOptions
from kvorum.client.operations.watch import WatchBatch
from kvorum.client.results import Entry, StrOrBytes


class ElectionObserver:
    """Yields the leader after each change. The client's thread reads it when the next one is
    requested."""

    def __init__(self, transport: Transport, view: SessionWithOptions, name: StrOrBytes) -> None:
        self._background = transport.background
        self._observer = election_observer.ElectionObserver(self._background.transport, view, name)

    def start(self) -> int:
        return self._background.run(self._observer.start)

    def read(self, deadline: float | None) -> WatchBatch[Entry | None]:
        return self._background.run(lambda: self._observer.read(deadline))

    def resume_after(self, position: int) -> None:
        """Report the current leader again, because an exception may have lost the report."""
        self._observer.force_report = True

    def close(self) -> None:
        self._background.call_soon(self._observer.close)
