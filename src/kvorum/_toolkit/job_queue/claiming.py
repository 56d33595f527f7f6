"""Finds a free job, and claims it."""

from __future__ import annotations

from time import monotonic
from typing import Final

from kvorum._toolkit.aio.waiting_line import Place, WaitingLine
from kvorum._toolkit.descriptions import Kind, describe_process
from kvorum._toolkit.job_queue import requests
from kvorum._toolkit.job_queue.hints import CANDIDATE_JOBS, Hints, State
from kvorum._toolkit.job_queue.requests import get_bounds, read, replace_job, scan
from kvorum._toolkit.job_queue.retries import Retries
from kvorum._toolkit.layouts.job_queue import Position, QueueKeys
from kvorum.client import Delete, Entry, Get, Key, Lease, Put, QuotaExceeded, TxnOp, WatchEvent
from kvorum.client.operations import transactions
from kvorum.client.operations.kv import SessionWithOptions
from kvorum.client.plan import Plan
from kvorum.client.txn_ops import IsEmpty, Touch

_DUE_CHECK_SECONDS: Final = 1.0
"""How often a worker that has free jobs also looks for delayed ones."""


class Finder:
    """Reads which jobs are free."""

    def __init__(self, keys: QueueKeys, hints: Hints, retries: Retries) -> None:
        self.keys, self.hints, self.retries = keys, hints, retries
        self.line = WaitingLine(keys.waiting.prefix, watched=2)
        self._next_due_check = 0.0

    def look(self, view: SessionWithOptions) -> Plan[State | None]:
        """Return what a worker should try first, or None if it should join the others at once."""
        state = self.hints.guess_state()
        if state is None and monotonic() >= self.hints.contended_until:
            state = yield from self.read_state(view)
            self.hints.record_read(state)
        if state is None or state.free:
            yield from self.hints.room.admit_rewrite(view, 0)  # a full store refuses the lease too
        return state

    def read_state(self, view: SessionWithOptions, own: str = "", *join: Put) -> Plan[State]:
        """``own`` is the worker's key in ``waiting/``, which ``join`` writes first."""
        while True:
            state = yield from self._read_free_jobs(view, own, *join)
            if not (state.has_delayed and (yield from self._return_due_jobs(view, state))):
                return state
            if state.free:
                return state._replace(is_complete=False)
            join = ()

    def _read_free_jobs(self, view: SessionWithOptions, own: str, *join: Put) -> Plan[State]:
        keys, hints = self.keys, self.hints
        others = scan(keys.delayed, 1), scan(keys.taken), *(self.line.scan(own) if own else ())
        page = yield from read(view, keys, *join, scan(keys.jobs, hints.scan_limit), *others)
        place = self.line.locate(page, own) if own else Place(page.revision)
        has_delayed, taken = page.counts[1] > 0, len(keys.taken.select(page.found.values()))
        hints.revision, hints.scan_limit = page.revision, taken + place.workers + CANDIDATE_JOBS
        while True:
            listed = [one for key, one in page.found.items() if key.startswith(keys.jobs.prefix)]
            jobs = keys.jobs.select(listed)
            free = [job for job in jobs if keys.get_marker(job.key) not in page.found]
            is_complete = len(listed) == page.counts[0]
            if free or is_complete:
                return State(free, place, taken > 0, has_delayed, is_complete)
            start = requests.get_next_start(keys.jobs, listed[-1].key)
            scans = scan(keys.jobs, requests.PAGE_KEYS, start), scan(keys.taken)
            page = yield from read(view, keys, *scans)

    def _return_due_jobs(self, view: SessionWithOptions, state: State) -> Plan[bool]:
        if state.free and monotonic() < self._next_due_check:
            return False
        try:
            has_due_jobs = yield from self.retries.return_due_jobs(view)
        except QuotaExceeded:
            if not state.free:
                raise
            has_due_jobs = False  # a smaller job may fit
        self._next_due_check = 0 if has_due_jobs else monotonic() + _DUE_CHECK_SECONDS
        return has_due_jobs


class Claimer:
    """Claims one job with a lease. After an error, each plan continues where it has stopped."""

    def __init__(self, finder: Finder, lease: Lease, state: State | None) -> None:
        self._finder, self._keys, self._hints = finder, finder.keys, finder.hints
        self._lease, self._state = lease, state
        self.own = finder.line.make_key(self._hints.revision, lease)
        """The worker's key in ``waiting/``."""
        self._has_joined = False
        self.place = Place(0)
        self._candidate: Entry | None = None
        """The job that this worker has claimed, or may have."""
        self._claimed: Entry | None = None
        self._last_deleted_job = ""

    def claim(self, view: SessionWithOptions) -> Plan[Entry | None]:
        """Return the job's new entry, or None if the worker must wait at its `place`."""
        if self._state is not None and self._state.is_guess:
            yield from self._try_guess(view, self._state.free[0])
        while self._claimed is None:
            self._candidate = self._candidate or (yield from self._choose_job(view))
            if self._candidate is None:
                return None
            yield from self._claim_candidate(view)
        self._hints.room.record_claim(view, self._claimed.raw)
        return self._claimed

    def poll(self, view: SessionWithOptions) -> Plan[bool]:
        """Return whether there is a job, or this worker has advanced."""
        state = yield from self._finder.read_state(view, self.own)
        if state.free or state.place.position < self.place.position:
            self._state = state
        return self._state is not None

    def may_free_job(self, change: WatchEvent) -> bool:
        """Whether a job was added, has become free again, or is due."""
        keys, key = self._keys, change.key
        if change.entry is not None:
            # Later versions are written by workers that take the job.
            return (change.entry.version == 1 and keys.jobs.owns(key)) or key == keys.format
        # A worker that has finished a job deletes it and then its marker, in one transaction. If
        # only the marker is deleted, the job is free again.
        if keys.jobs.owns(key):
            self._last_deleted_job = key
        is_released = keys.taken.owns(key) and key != keys.get_marker(self._last_deleted_job)
        return is_released or keys.timers.owns(key)

    def _choose_job(self, view: SessionWithOptions) -> Plan[Entry | None]:
        """Try the first free job. Who loses it joins the waiting workers, and each of those tries
        another one."""
        while True:
            state, self._state, index = self._state, None, 0
            if state is None and self.place.revision:  # the worker has waited for its turn
                state = yield from self._finder.read_state(view, self.own)
            elif state is None or not (state.free or self._has_joined):
                join = Put(self.own, describe_process(Kind.QUEUE), lease=self._lease)
                self._has_joined = True
                state = yield from self._finder.read_state(view, self.own, join)
                index = self._hints.choose_job(state)
            if not state.free:
                self.place = state.place
                return None
            self.place, job = Place(0), state.free[index % len(state.free)]
            if not self._finder.retries.is_due_for_delay(job):
                yield from self._hints.room.admit_claim(view)
                return job
            yield from self._finder.retries.delay(view, job)

    def _list_claim_ops(self, job: Entry) -> tuple[TxnOp, ...]:
        """Writing the job's key again counts the attempt, and lets a previous worker that resumes
        late detect that it has lost the job."""
        marker = self._keys.get_marker(job.key)
        put = Put(marker, describe_process(Kind.QUEUE), lease=self._lease.id)
        leave = [Delete(self.own)] if self._has_joined else []
        return put, Touch(job.key), Get(job.key), *leave

    def _claim_candidate(self, view: SessionWithOptions) -> Plan[None]:
        job = self._candidate
        assert job is not None
        marker, ops = self._keys.get_marker(job.key), self._list_claim_ops(job)
        result = yield from replace_job(
            view, job, *ops, when=[self._keys.format.missing], otherwise=(Get(marker), Get(job.key))
        )
        # The lease also identifies an earlier request whose response was lost.
        if result or (marker in result.found and result.found[marker].lease == self._lease.id):
            self._claimed = result.found.get(job.key)
        if self._claimed is None:
            self._candidate = None

    def _try_guess(self, view: SessionWithOptions, job: Entry) -> Plan[None]:
        """Claim the job unless another is ahead of it, or is delayed and could be due."""
        if self._candidate is None:
            keys = self._keys
            ahead = IsEmpty(get_bounds(keys.jobs)[0], job.key), IsEmpty(*get_bounds(keys.delayed))
            yield from self._hints.room.admit_claim(view)
            self._candidate = job
            when = job, keys.format.missing, *ahead
            result = yield from transactions.commit(view, self._list_claim_ops(job), when, ())
            if result:
                self._claimed = result.found[job.key]
                return
            self._candidate = None
        # Those conditions can become true later, so repeating a lost request would not stop it.
        yield from self.give_back(view)
        self._hints.upcoming.record_conflict()
        self._state = None
        self._state = yield from self._finder.read_state(view)

    def give_back(self, view: SessionWithOptions) -> Plan[None]:
        """Undo a claim whose block has not started, so that the attempt does not count."""
        if self._candidate is not None and self._claimed is None:
            # The first request may still be on its way. After a second, it can have no effect.
            yield from self._claim_candidate(view)
        if (job := self._candidate) is None or (claimed := self._claimed) is None:
            return
        # A version cannot be taken back, so the job gets a new key in the same place.
        position = Position.parse(job)
        position = position._replace(
            order=f"{position.order.partition('+')[0]}+{claimed.mod_revision:x}",
            was_interrupted=position.was_interrupted or job.version > 1,
        )
        put = Put(self._keys.jobs.make_key(position.format()), claimed.raw)
        marker = Key(self._keys.get_marker(job.key))
        is_own = marker.lease == self._lease.id  # the end of the lease stops a late request
        yield from replace_job(view, claimed, Delete(job.key), Delete(marker), put, when=[is_own])
        self._candidate = self._claimed = None
