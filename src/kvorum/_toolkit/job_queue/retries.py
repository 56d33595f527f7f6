"""Delays the jobs that have failed, returns them when they are due, or sets them aside."""

from __future__ import annotations

import logging
from typing import Final, NamedTuple

from kvorum._toolkit.job_queue.requests import get_next_start, read, replace_job, scan
from kvorum._toolkit.job_queue.room import Room
from kvorum._toolkit.layouts.job_queue import Position, QueueKeys
from kvorum.client import Delete, Entry, Get, Key, Lease, Put
from kvorum.client.backoff import get_retry_delay
from kvorum.client.operations.kv import SessionWithOptions
from kvorum.client.plan import Plan

_DUE_JOBS: Final = 8
"""How many jobs with the same delay a worker checks at once."""

log: Final = logging.getLogger("kvorum.client")


class Retries(NamedTuple):
    keys: QueueKeys
    room: Room
    max_attempts: float
    first_delay: int

    def is_due_for_delay(self, job: Entry) -> bool:
        """Whether a free job was interrupted, and must not be retried at once."""
        position, interruptions = Position.parse(job), job.version - 1
        if interruptions and position.attempts >= self.max_attempts:
            return True
        return interruptions > (0 if position.was_interrupted else 1)

    def delay(
        self, view: SessionWithOptions, job: Entry, failure: tuple[Lease, Exception] | None = None
    ) -> Plan[None]:
        """Delay a job, or set it aside, unless another worker has touched it. Without the
        ``failure`` of this worker's attempt, the job was interrupted."""
        state = yield from read(view, self.keys, Get(job.key))
        if (current := state.found.get(job.key)) is None:
            return
        marker = Key(self.keys.get_marker(job.key))
        if failure is None:
            yield from self.room.admit_rewrite(view, len(current.raw))
        position = Position.parse(job)
        if failure is None or job.version > 2:
            position = position._replace(was_interrupted=True)
        # Even without a delay for exceptions, a job must not kill one worker after another.
        seconds = get_retry_delay(self.first_delay or int(failure is None), position.attempts)
        puts = self._list_puts(position, state.revision, int(seconds), current.raw)
        # The end of the lease stops a late request.
        when = [marker.lease == failure[0].id] if failure else []
        moved = yield from replace_job(view, job, Delete(job.key), Delete(marker), *puts, when=when)
        if moved and position.attempts >= self.max_attempts:
            self._log_last_attempt(position, failure[1] if failure else None)

    def _list_puts(self, position: Position, revision: int, delay: int, value: bytes) -> list[Put]:
        keys, leaf = self.keys, position.format_at(revision)
        if position.attempts >= self.max_attempts:
            return [Put(keys.failed.make_key(position.id), value)]
        if not delay:
            return [Put(keys.jobs.make_key(leaf), value)]
        key = keys.delayed.make_key(f"{delay}/{leaf}")
        return [Put(key, value), Put(keys.get_timer(key), "", ttl=delay)]

    def _log_last_attempt(self, position: Position, error: Exception | None) -> None:
        message = "the queue %r has set aside the job %s after %d attempts%s"
        cause = "" if error else ", because its worker has crashed or was interrupted"
        log.error(message, self.keys.name, position.id, position.attempts, cause, exc_info=error)

    def return_due_jobs(self, view: SessionWithOptions) -> Plan[bool]:
        """Move the first delayed jobs whose timers have expired. Return whether there were any."""
        folder, start, has_due_jobs = self.keys.delayed, "", False
        while True:
            page = yield from read(
                view, self.keys, scan(folder, _DUE_JOBS, start, with_values=True)
            )
            if not page.found:
                return has_due_jobs
            if jobs := folder.select(page.found.values()):
                has_due_jobs |= yield from self._return_if_due(view, jobs)
                start = jobs[-1].key.rpartition("/")[0] + "0"  # the next delay
            else:
                start = get_next_start(folder, list(page.found)[-1])

    def _return_if_due(self, view: SessionWithOptions, jobs: list[Entry]) -> Plan[bool]:
        keys = self.keys
        timers = yield from read(view, keys, *(Get(keys.get_timer(job.key)) for job in jobs))
        due = [job for job in jobs if keys.get_timer(job.key) not in timers.found]
        for job in due:
            yield from self.room.admit_rewrite(view, len(job.raw))
            key = keys.jobs.make_key(Position.parse(job).format_at(timers.revision))
            yield from replace_job(view, job, Delete(job.key), Put(key, job.raw))
        return bool(due)
