"""The objects that ``run_as_leader`` gives to the application."""

from __future__ import annotations

import weakref
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import suppress
from contextvars import ContextVar
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Final, Self

from kvorum._common.backoff import Backoff
from kvorum.client.aio.campaign import Campaign, FunctionCall
from kvorum.client.aio.forms import Form
from kvorum.client.aio.keeper import RELEASE_TIMEOUT_SECONDS
from kvorum.client.aio.leader_primitives import (
    call_at_exit,
    check_function,
    close_django_connections,
    isolate_django,
    start_function,
    wait_for_stop,
)
from kvorum.client.aio.lock_resource import LockResource, LockSpec
from kvorum.client.aio.resource_lifecycle import current_task_or_thread
from kvorum.client.aio.retry_tasks import log
from kvorum.client.aio.stream_primitives import Flag, wait_for_flag
from kvorum.client.aio.transport import Transport
from kvorum.client.errors import AccessDenied, Error
from kvorum.client.lease import Lock
from kvorum.client.lock_keys import SCHEDULE_SUFFIX
from kvorum.client.namespace import key_to_bytes
from kvorum.client.operations.transactions import TxnGuard, commit
from kvorum.client.results import CommitResult, Entry
from kvorum.client.rpc_methods import IDEMPOTENT_TXN
from kvorum.client.schedule import MAX_ATTEMPTS, Schedule
from kvorum.client.session import SUPPRESS_TRACING
from kvorum.client.txn_ops import Get, Key, Put, TxnOp
from kvorum.client.validation import check_has_run, check_seconds

_CLOCK_CHECK_INTERVAL: Final = timedelta(minutes=1)
"""The longest single wait for a run. The clock may be set, or the machine may sleep."""
_MIN_RETRY_SECONDS: Final = 0.1
_MAX_RETRY_SECONDS: Final = 10.0

_running_jobs: Final[set[AsyncLeaderJob]] = set()
"""Keeps each job and its connections alive, even if the application has no reference to them."""
_current_job: Final[ContextVar[object]] = ContextVar("_current_job", default=None)


class AsyncLeadership(Lock):
    """The argument of the function that you pass to `run_as_leader`. It is a `Lock`, so it has a
    ``token``, and you can pass it as ``when=`` or ``lease=``."""

    def __init__(self, lock: Lock, transport: Transport, spec: LockSpec) -> None:
        super().__init__(lock, key=lock.key, raw_key=lock.raw_key, token=lock.token)
        self._lock = lock
        self._must_stop = Flag()
        self._was_told_to_stop = False
        self._transport = transport
        self._view = spec.view.replace(model=bytes)
        self._schedule_key = key_to_bytes(spec.name) + SCHEDULE_SUFFIX.encode()
        self._loop: Callable[[], object] = lambda: None
        """Returns the iterator of `every`, for as long as the application has it."""
        self._caller: object = None
        self._period = timedelta()
        self._attempt: Entry | None = None
        """The schedule's entry during a run."""

    @property
    def held(self) -> bool:
        """Whether this process is guaranteed to still be the leader. This remains true while the
        job is being stopped, so use `sleep` to find out when to return."""
        return self._lock.held

    def heartbeat(self, timeout: float) -> None:
        """Report progress, and promise to do so again within `timeout` seconds, including any time
        in `sleep`. If the function misses that, the leadership is lost."""
        self._lock.heartbeat(timeout)

    async def sleep(self, seconds: float) -> bool:
        """Wait for this many seconds, and return True. Return False as soon as the function must
        return, because the job is being stopped or the leadership is lost. Pass 0 to check without
        waiting."""
        check_seconds("seconds", seconds)
        if self.held and not await wait_for_stop(self._must_stop, seconds) and self.held:
            return True
        self._was_told_to_stop = True
        return False

    def every(self, interval: float | timedelta) -> AsyncIterator[datetime]:
        """Yield the time, in UTC, at which a run was due, once in each `interval` of seconds. The
        loop ends when the function must return.

        The schedule is stored in the key ``NAME.schedule``, so the next leader continues it. The
        first run is due at once. A run is finished when the loop asks for the next one, unless
        `sleep` has returned False. Missed runs become one. A `heartbeat` ends with its run.

        A run that is not finished has failed, even if its process died. It is repeated with the
        same time, which can serve as an idempotency key. The first interruption is repeated at
        once. Otherwise, the delay doubles from half a second up to the interval or an hour, until a
        run is finished. After three failures, a run is given up once the next one is due.

        Leaving the loop during a run counts as a failure too. The key stores the start of the last
        exception's text, so anyone who can read the key can read that text.

        After missed runs, the time is that of the first one. If you delete the key, the schedule
        starts over within a minute. If the leader's clock is wrong, runs are early or late by that
        much. If the last run seems more than an interval in the future, the leader logs a warning
        and counts from now.

        A job has one schedule, so a second loop, or another interval, raises RuntimeError. The loop
        raises AccessDenied if the user may not read and write the key.
        """
        seconds = interval.total_seconds() if isinstance(interval, timedelta) else interval
        period = timedelta(seconds=check_seconds("interval", seconds, positive=True))
        caller = current_task_or_thread()
        # Who has left a run, as after an exception, can start the same loop again.
        is_running = self._loop() and not (self._attempt and self._caller is caller)
        if is_running or period != (self._period or period):
            raise RuntimeError(
                "a leader job has only one schedule: call run_as_leader with another name for each"
            )
        runs = self._iter_runs(period)
        self._loop, self._caller, self._period = weakref.ref(runs), caller, period
        return runs

    async def _iter_runs(self, period: timedelta) -> AsyncIterator[datetime]:
        key = self._schedule_key
        while await self.sleep(0) and (state := await self._commit_as_leader(Get(key))):
            entry, now = next(iter(state.found.values()), None), datetime.now(UTC)
            schedule = Schedule.parse(entry.text) if entry else Schedule(now - period)
            last, retry_in = schedule.last, timedelta(seconds=schedule.retry_at - now.timestamp())
            if last - now > period:
                log.warning("the last run was at %s, so a clock was wrong: counting from now", last)
                await self._store(Schedule(now), entry)
            elif schedule.failures and (not schedule.retry_at or retry_in > period):
                await self._store(schedule.delay(now, period), entry)
            elif (wait := max(last + period - now, retry_in)) > timedelta():
                await self.sleep(min(wait, _CLOCK_CHECK_INTERVAL).total_seconds())
            elif schedule.attempts >= MAX_ATTEMPTS and now >= last + 2 * period:
                if await self._store(
                    schedule._replace(last=last + period, attempts=0, error=""), entry
                ):
                    self._log_giving_up(schedule, last + period)
            elif attempt := await self._store(schedule.start_attempt(), entry):
                self._attempt = attempt
                await close_django_connections()
                yield last + period
                if self._was_told_to_stop:
                    return
                self._attempt, self._lock._heartbeat_deadline = None, float("inf")
                await self._store(Schedule(now - (now - last) % period), attempt)
                await close_django_connections()

    def _log_giving_up(self, schedule: Schedule, due: datetime) -> None:
        log.error(
            "%s: giving up the run that was due at %s, after %d attempts. Last error: %s",
            self._schedule_key.decode(errors="replace"),
            due,
            schedule.attempts,
            schedule.error or "none, so it has crashed or was interrupted",
        )

    async def _record_failure(self, error: Exception) -> None:
        """Keep the exception for whoever gives up the run, which may be another process."""
        if self._attempt is not None:
            entry, period = self._attempt, self._period
            with suppress(AccessDenied):
                schedule = Schedule.parse(entry.text).delay(datetime.now(UTC), period, error)
                await self._store(schedule, entry)

    async def _store(self, schedule: Schedule, old: Entry | None) -> Entry | None:
        """Replace the schedule. Return its entry, or None if that has failed."""
        key, text = self._schedule_key, schedule.format()
        result = await self._commit_as_leader(
            Put(key, text), Get(key), when=[old or Key(key).missing]
        )
        # If a response was lost, the key has the new value although the condition was false.
        entries = () if result is None else result.found.values()
        return next((entry for entry in entries if entry.text == text), None)

    async def _commit_as_leader(
        self, *ops: TxnOp, when: Sequence[TxnGuard] = ()
    ) -> CommitResult | None:
        """Retry until a server responds. Return None if the function must return first."""
        backoff = Backoff(_MIN_RETRY_SECONDS, _MAX_RETRY_SECONDS)
        while self.held:
            otherwise = Get(self._schedule_key)
            plan = commit(self._view, ops, (self, *when), otherwise, method=IDEMPOTENT_TXN)
            try:
                return await self._transport.run(plan)
            except AccessDenied:
                raise
            except Error as error:
                # Also if the store is full, because giving up would repeat a finished run.
                log.warning("cannot use %s: %s", self._schedule_key.decode(errors="replace"), error)
            if not await self.sleep(backoff.next_delay()):
                break
        return None


class AsyncLeaderJob(Form):
    """The handle that `run_as_leader` returns. The job continues if you discard it. In an
    ``async with`` block, it runs until the block ends."""

    def __init__(
        self,
        transport: Transport,
        spec: LockSpec,
        function: Callable[[AsyncLeadership], Awaitable[object]],
        stop_timeout: float,
    ) -> None:
        check_function(function)
        self._function = function
        self._stop_timeout = check_seconds("stop_timeout", stop_timeout)
        self._description = f"the leader job {spec.name!r}"
        self._transport = transport
        self._background = background = transport.background
        LockResource(background.transport, spec)  # raises errors about the arguments in the caller
        self._spec = spec
        self._lead: AsyncLeadership | None = None
        self._done = Flag()
        self._campaign = Campaign(
            background.transport,
            spec,
            self._start_call,
            description=self._description,
            stop_timeout=stop_timeout,
        )
        transport.before_close = stop_jobs
        _running_jobs.add(self)
        background.call_soon(partial(self._campaign.start, self._on_done))

    async def stop(self) -> None:
        """Signal the function, wait until it has returned, and leave the election.

        If the function still runs after ``stop_timeout`` seconds, this logs a warning and returns.
        The lease is then left to expire. Called from the function itself, this does not wait. In a
        forked process, it does nothing.
        """
        await _stop_together([self])

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self.stop()

    def _on_done(self) -> None:
        _running_jobs.discard(self)
        self._done.set()

    def _start_call(self, lock: Lock) -> FunctionCall:
        lead = self._lead = AsyncLeadership(lock, self._transport, self._spec)
        result, interrupt = start_function(partial(self._call, lead), self._description)
        return FunctionCall(
            result, interrupt, lead._must_stop.set, lambda: lead._attempt is not None
        )

    async def _call(self, lead: AsyncLeadership) -> bool:
        """Return whether the function has completed its work as the leader."""
        _current_job.set(self)
        SUPPRESS_TRACING.set(False)
        async with isolate_django():
            try:
                if lead.held:
                    check_has_run("function", await self._function(lead))
            except Exception as error:
                log.exception("%s has failed", self._description)
                await lead._record_failure(error)
                return False
            finally:
                await close_django_connections()
        # Otherwise, this process would remain the leader, and nobody would repeat the run.
        return lead.held and lead._attempt is None


async def stop_jobs(transport: Transport | None = None) -> bool:
    """Stop the jobs of one client, or of all clients. Return whether there were any."""
    jobs = [job for job in _running_jobs.copy() if transport in (None, job._transport)]
    await _stop_together(jobs)
    return any(job._background.is_in_original_process for job in jobs)


async def _stop_together(jobs: list[AsyncLeaderJob]) -> None:
    """Signal all jobs before waiting for any, so that their timeouts do not add up."""
    jobs = [job for job in jobs if job._background.is_in_original_process]
    for job in jobs:
        job._background.call_soon(job._campaign.request_stop)
    for job in jobs:
        if job is _current_job.get() and job._lead is not None:
            job._lead._must_stop.set()  # its next `sleep` may come before the campaign reacts
        elif job._background.can_wait:
            # The campaign enforces the deadline, unless a callback blocks its event loop.
            await wait_for_flag(job._done, job._stop_timeout + 2 * RELEASE_TIMEOUT_SECONDS)


call_at_exit(stop_jobs)
