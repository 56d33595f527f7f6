"""The objects that ``run_as_leader`` gives to the application."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextvars import ContextVar
from datetime import UTC, datetime, timedelta
from functools import partial
from inspect import iscoroutine
from typing import Final

from kvorum.client.aio.campaign import Campaign, FunctionCall
from kvorum.client.aio.leader_primitives import check_function, start_function, wait_for_stop
from kvorum.client.aio.leased_resources import LockResource, LockSpec
from kvorum.client.aio.resource_lifecycle import RELEASE_TIMEOUT_SECONDS
from kvorum.client.aio.retry_tasks import log
from kvorum.client.aio.stream_primitives import Flag, wait_for_flag
from kvorum.client.aio.transport import Transport
from kvorum.client.errors import AccessDenied, Error
from kvorum.client.lease import Lock
from kvorum.client.namespace import key_to_bytes
from kvorum.client.operations.transactions import TxnGuard, commit
from kvorum.client.results import CommitResult
from kvorum.client.rpc_methods import IDEMPOTENT_TXN
from kvorum.client.session import SUPPRESS_TRACING
from kvorum.client.txn_ops import Get, Key, Put, TxnOp
from kvorum.client.validation import check_seconds
from kvorum.common.backoff import Backoff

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
        self._has_expired = False
        self._was_told_to_stop = False
        self._transport = transport
        self._view = spec.view.replace(model=bytes)
        self._schedule_key = key_to_bytes(spec.name) + b".schedule"

    @property
    def held(self) -> bool:
        """Whether this process is guaranteed to still be the leader. This remains true while the
        job is being stopped, so use `sleep` to find out when to return."""
        # A late renewal must not undo this, because the function may already be returning.
        if not self._lock.held:
            self._has_expired = True
        return not self._has_expired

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

    async def every(self, interval: float | timedelta) -> AsyncIterator[datetime]:
        """Yield the time, in UTC, at which a run was due, once in each `interval` of seconds. The
        loop ends when the function must return.

        The schedule is stored in the key ``NAME.schedule``, so the next leader continues it. The
        first run is due at once. A run is finished when the loop asks for the next one, unless
        `sleep` has returned False. Otherwise, it is repeated with the same time, which can serve as
        an idempotency key. Missed runs become one. A `heartbeat` ends with its run.

        Raises AccessDenied if the user may not read and write that key.
        """
        seconds = interval.total_seconds() if isinstance(interval, timedelta) else interval
        period = timedelta(seconds=check_seconds("interval", seconds, positive=True))
        key = self._schedule_key
        while await self.sleep(0) and (state := await self._commit_as_leader(Get(key))):
            entry, now = next(iter(state.found.values()), None), datetime.now(UTC)
            last = None if entry is None else datetime.fromisoformat(entry.text).astimezone(UTC)
            if last is None:
                last = now - period  # stored before the run, so that a repeat has the same time
            elif last - now > period:
                log.warning("the last run was at %s, so a clock was wrong: counting from now", last)
                last = now
            elif now - last < period:
                await self.sleep(min(period - (now - last), _CLOCK_CHECK_INTERVAL).total_seconds())
                continue
            else:
                yield last + period
                if self._was_told_to_stop:
                    return
                self._lock._heartbeat_deadline = float("inf")
                last = now - (now - last) % period
            await self._commit_as_leader(Put(key, last.isoformat()), entry or Key(key).missing)

    async def _commit_as_leader(self, op: TxnOp, *guards: TxnGuard) -> CommitResult | None:
        """Retry until a server responds. Return None if the function must return first."""
        backoff = Backoff(_MIN_RETRY_SECONDS, _MAX_RETRY_SECONDS)
        while self.held:
            plan = commit(self._view, (op,), (self, *guards), (), method=IDEMPOTENT_TXN)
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


class AsyncLeaderJob:
    """The handle that `run_as_leader` returns. The job continues if you discard it."""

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

    def _on_done(self) -> None:
        _running_jobs.discard(self)
        self._done.set()

    def _start_call(self, lock: Lock) -> FunctionCall:
        lead = self._lead = AsyncLeadership(lock, self._transport, self._spec)
        result, interrupt = start_function(partial(self._call, lead), self._description)
        return FunctionCall(result, interrupt, lead._must_stop.set)

    async def _call(self, lead: AsyncLeadership) -> bool:
        """Return whether the function has completed its work as the leader."""
        _current_job.set(self)
        SUPPRESS_TRACING.set(False)
        try:
            if lead.held:
                result = await self._function(lead)
                if iscoroutine(result):  # this process would remain the leader, and do nothing
                    result.close()
                    raise TypeError(f"function returned {result!r} instead of running it")
        except Exception:
            log.exception("%s has failed", self._description)
            return False
        return lead.held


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
