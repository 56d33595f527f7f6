"""Clients that watch, lose their stream, and go on at another member where they were."""

from __future__ import annotations

from typing import Final

from kvorum.common.pb import etcdserverpb as pb
from kvorum.testing.watch_guarantees import Watch
from sim import words
from sim.calls import LOST, ClientCall, Outcome
from sim.clients import RETRY, Caller
from sim.workload import (
    PROGRESS,
    create_request,
    record_response,
    successor,
)

ASKING_INTERVAL: Final = 1.0
"""Seconds."""


class Watcher:
    """One range, watched in a chain of watches; ``watches`` has them all."""

    def __init__(self, caller: Caller, key: bytes, end: bytes, *, prev: bool) -> None:
        self.stopped = False
        self._settled = False
        self.watches: list[Watch] = []
        self._caller = caller
        self._key = key
        self._end = end
        self._prev = prev
        self._call: ClientCall | None = None
        self._read_time = caller.random.choice([0.0, 0.0, 0.1, 0.4])

    def start(self) -> None:
        self._open(Watch(self._key, self._end, 0, prev=self._prev))
        self._later()

    @property
    def current(self) -> Watch:
        return self.watches[-1]

    def _open(self, watch: Watch) -> None:
        watch.name = f"{self._caller.name} #{len(self.watches)}"
        self.watches.append(watch)
        create = create_request(watch, self._caller.random)
        self._call = self._caller.stream(
            words.WATCH,
            lambda m: self._take(watch, m),
            lambda o: self._lost(watch, o),
            self._read_time,
        )
        if self._call is None:
            self._caller.world.after(RETRY, self._lost, watch, Outcome(LOST))
        else:
            self._call.send(create)
            if self._caller.random.random() < 0.3:
                self._call.send(PROGRESS)

    def _take(self, watch: Watch, message: bytes) -> None:
        made = pb.WatchResponse.FromString(message)
        record_response(watch, made)
        if made.canceled and self._call is not None:
            self._call.end(Outcome(LOST, error="canceled"))

    def _lost(self, watch: Watch, outcome: Outcome) -> None:
        """The stream has ended: go on after the last revision that is whole."""
        if self.stopped or watch is not self.current:
            return
        self._open(successor(watch))

    def _later(self) -> None:
        self._caller.world.after(self._caller.random.expovariate(1 / 1.5), self._fidget)

    def _fidget(self) -> None:
        """Ask for progress, or leave and come back."""
        if self.stopped or self._settled:
            return
        self._later()
        if self._call is None or self._call.ended:
            return
        if self._caller.random.random() < 0.6:
            self._call.send(PROGRESS)
        else:
            self._call.end(Outcome(LOST, error="left"))

    def settle(self) -> None:
        """From now on stay, and ask for progress regularly: left to chance, the next time may be
        after the end of the run."""
        self._settled = True
        self._ask()

    def _ask(self) -> None:
        if self._call is not None and not self._call.ended:
            self._call.send(PROGRESS)
        self._caller.world.after(ASKING_INTERVAL, self._ask)
