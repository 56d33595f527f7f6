"""What a process remembers about a queue, to choose the job that it tries to take."""

from __future__ import annotations

from functools import lru_cache
from time import monotonic
from typing import Final, NamedTuple
from weakref import ref

from kvorum._toolkit.aio.waiting_line import POLL_SECONDS, Place
from kvorum._toolkit.job_queue.room import Room
from kvorum._toolkit.layouts.job_queue import QueueKeys
from kvorum._toolkit.recent_state import RecentState
from kvorum.client import Entry
from kvorum.client.operations.kv import SessionWithOptions

CANDIDATE_JOBS: Final = 4
"""How many jobs a worker reads, besides one for each other worker."""


class State(NamedTuple):
    """What a worker has read."""

    free: list[Entry]
    """The first free jobs in order, without their values."""
    place: Place
    has_taken: bool = False
    has_delayed: bool = False
    is_complete: bool = False
    """Whether there are no further jobs."""
    is_guess: bool = False
    """Whether it comes from `Hints` instead, so that the claim must check it."""


class _Upcoming(NamedTuple):
    """The next jobs, while there seems to be no other worker."""

    jobs: list[Entry]
    is_complete: bool


class Hints:
    """What this process has last seen of a queue. It only saves requests, and may be wrong."""

    revision = 0
    scan_limit = CANDIDATE_JOBS
    contended_until = 0.0
    """Until then, another worker would probably be quicker to take the first job."""
    _first_job = ""

    def __init__(self, keys: QueueKeys) -> None:
        self.room = Room(keys)
        self.upcoming = RecentState[_Upcoming]()

    def guess_state(self) -> State | None:
        if (upcoming := self.upcoming.take()) is None or not upcoming.jobs:
            return None
        self.upcoming.keep(_Upcoming(upcoming.jobs[1:], upcoming.is_complete))
        return State(upcoming.jobs[:1], Place(self.revision), is_guess=True)

    def record_read(self, state: State) -> None:
        """Call this before the worker takes the first free job."""
        is_alone = not (state.has_taken or state.has_delayed)
        if is_alone and state.free and all(job.version == 1 for job in state.free):
            self.upcoming.keep(_Upcoming(state.free[1:], state.is_complete))

    def record_added(self, key: str, revision: int, *, is_last: bool) -> None:
        """Only guess a job with none ahead of it, because etcd would read all of those."""
        if (upcoming := self.upcoming.take()) is None:
            return
        if upcoming.is_complete and not upcoming.jobs:
            self.upcoming.keep(_Upcoming([Entry(key, b"", revision, revision, 1, 0)], is_last))
        else:
            self.upcoming.keep(_Upcoming(upcoming.jobs, is_complete=False))

    def choose_job(self, state: State) -> int:
        """Return the index of the free job for the worker that has joined last."""
        previous, self._first_job = self._first_job, state.free[0].key if state.free else ""
        # If a job is still the first, the worker that should have taken it may be dead.
        if self._first_job in (previous, "") or state.place.workers <= 1:
            return 0
        self.contended_until = monotonic() + POLL_SECONDS
        return state.place.workers - 1


def get_hints(view: SessionWithOptions, name: str) -> Hints:
    """Applications may create a new `Queue` for each call."""
    return _get_hints(ref(view.session), view.namespace.prefix, name)


@lru_cache(maxsize=100)
def _get_hints(session: object, namespace: bytes, name: str) -> Hints:
    return Hints(QueueKeys(name))
