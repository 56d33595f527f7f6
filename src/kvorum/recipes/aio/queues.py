"""Queues of jobs. `kvorum._toolkit.job_queue` has their requests."""

from __future__ import annotations

import logging
from asyncio import current_task
from collections.abc import AsyncIterator, Callable, Generator, Iterable, Iterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Any, Final, Generic, TypeVar

from kvorum._toolkit.aio.call_context import RecipeCallContext, check_client_type
from kvorum._toolkit.job_queue.adding import Addition, Producer
from kvorum._toolkit.job_queue.claiming import Claimer, Finder
from kvorum._toolkit.job_queue.finishing import Finisher
from kvorum._toolkit.job_queue.hints import State, get_hints
from kvorum._toolkit.job_queue.requests import count_jobs, get_bounds, read
from kvorum._toolkit.job_queue.retries import Retries
from kvorum._toolkit.job_queue.room import allow_reserve
from kvorum._toolkit.layouts.job_queue import QueueKeys
from kvorum._toolkit.listing.pages import PAGE_ITEMS, QueuePage
from kvorum._toolkit.lowlevel import (
    MAX_RETRY_DELAY_SECONDS,
    Batches,
    V,
    check_int,
    check_nonempty_str,
    convert_error,
    derive,
    get_view,
    has_reported_loss,
    mark_own_keys_deleted,
    run_async,
)
from kvorum._toolkit.waiting_line import POLL_SECONDS
from kvorum.client import (
    AsyncClient,
    Compacted,
    Entry,
    Error,
    Lease,
    LeaseLost,
    OutcomeUnknown,
    QuotaExceeded,
    Unavailable,
)
from kvorum.recipes.claim_types import Job

if TYPE_CHECKING:
    from kvorum._toolkit.listing.operations import JobOperations

T = TypeVar("T")

_CLEANUP_SECONDS: Final = 2.0
"""How long a worker that was interrupted tries to give back a job."""

log: Final = logging.getLogger("kvorum.client")


class AsyncQueue(Generic[V]):
    """A queue of jobs for any number of workers. Each job is done by one of them.
    ::

        mails = AsyncQueue(db, "mails")
        await mails.put("ada@example.com")

        while True:
            async with mails.take() as job:  # waits for a job
                send(job.text)

    Every job is done at least once. It is removed from the queue when the ``async with`` block ends
    without an error. If the worker dies, another one gets the job after ``ttl`` seconds. Jobs are
    taken in the order in which they were added.

    An attempt that is not finished has failed, whether it raised an exception, was cancelled, or
    killed its worker. The job then waits for at least `retry_delay` seconds, and returns to the end
    of the queue. The delay doubles with each attempt, up to an hour. Only the first interruption is
    retried at once. After `max_attempts`, the job is set aside with an error in the log: see
    `failed`. By default, it is retried forever.

    The delay is measured by a key that expires, so in a cluster, a restart or a new leader can
    extend it. An attempt does not count if the worker is cancelled before its block starts, but it
    can count if the worker dies then. Each attempt stores the job once more in the history.

    A job can be done twice, for example if a worker freezes for longer than ``ttl``. Make sure that
    this does no harm, or prevent late writes as described in `Claim`.

    With a `typed` client, jobs are objects of that type.

    A job can have up to about 1.5 MiB. Taking and finishing it needs four to seven requests,
    however many workers there are. The queue is therefore not made for thousands of messages per
    second. Other recipes can have nested names, but do not store your own data below
    ``name + "/"``. To remove a queue with its jobs, delete that prefix.
    """

    def __init__(
        self,
        db: AsyncClient[V],
        name: str,
        *,
        max_attempts: int | None = None,
        retry_delay: int = 1,
    ) -> None:
        self._db = check_client_type(db)
        self._keys = keys = QueueKeys(check_nonempty_str("name", name))
        attempts = inf if max_attempts is None else check_int("max_attempts", max_attempts, 1)
        delay = check_int("retry_delay", retry_delay, maximum=MAX_RETRY_DELAY_SECONDS)
        hints = get_hints(get_view(db), name)
        self._producer = Producer(keys, hints)
        self._retries = Retries(keys, hints.room, attempts, delay)
        self._finder = Finder(keys, hints, self._retries)

    @property
    def _operations(self) -> JobOperations:
        from kvorum._toolkit.listing.operations import JobOperations  # few programs list jobs

        return JobOperations(self._keys.name)

    def _start_call(self, timeout: float | None = None) -> RecipeCallContext:
        description = f"the queue {self._keys.name!r}"
        return RecipeCallContext.without_waiting(self._db, description, timeout)

    async def put(self, value: V | str, *, timeout: float | None = None) -> str:  # noqa: ASYNC109
        """Add a job exactly once, even if a server fails in the meantime, and return its ID.

        This takes up to `timeout` seconds; by default, the client's timeout. It then raises
        Unavailable, or OutcomeUnknown if it could not find out whether the job was added.

        Raises QuotaExceeded if the queue's jobs take about 35% of the store's quota, or the store
        is 80% full. Inside the block of `take`, the only limit is that of a store that is 90% full.
        """
        job = get_view(self._db).encode_value(value)
        return await self._start_call(timeout).run(Addition(self._producer, [job]).commit)

    async def put_many(
        self,
        values: Iterable[V | str],
        *,
        timeout: float | None = None,  # noqa: ASYNC109
    ) -> int:
        """Add several jobs in order, as `put` does, and return how many were added. If the call
        fails, some of them may have been added. Without `timeout`, the client's timeout applies to
        each batch of jobs."""
        if isinstance(values, str):
            raise TypeError("values must be a list of jobs, not a single string")
        context, added = self._start_call(timeout), 0
        jobs = map(get_view(self._db).encode_value, values)
        for batch in (batches := Batches(jobs, size_of=len)):
            if timeout is None:
                context = self._start_call()
            with batches.shrink_if_refused(batch):
                await context.run(Addition(self._producer, batch).commit)
                added += len(batch)
        return added

    async def count(self, *, timeout: float | None = None) -> int:  # noqa: ASYNC109
        """Return the number of unfinished jobs, including those that workers are doing, and those
        that wait for another attempt. Raises Unavailable after `timeout` seconds; by default, the
        client's timeout."""
        return await self._start_call(timeout).run(count_jobs, self._keys)

    async def failed(self) -> dict[str, Entry[V]]:
        """Return the jobs that have no attempts left, by their IDs, oldest first. Jobs that were
        added within a second of each other may be swapped. You can `requeue` or `delete` them.
        Raises Unavailable."""
        await self._start_call().run(read, self._keys)
        folder = self._keys.failed
        start, end = get_bounds(folder)
        entries = self._db.range(start=start, end=end)
        return {folder.get_leaf(one.key): one async for one in entries if folder.owns(one.key)}

    async def requeue(self, id: str) -> bool:
        """Move a `failed` job to the end of the queue, where it starts with its first attempt.
        Return False if there is no such job. Raises the same errors as `put`."""
        context = self._start_call()
        move = await context.run(self._producer.prepare_requeue, id)
        return move is not None and bool(await context.run(move.commit))

    async def list(
        self, *, start: str | None = None, limit: int = PAGE_ITEMS, arguments: bool = False
    ) -> QueuePage:
        """Return a page of `limit` jobs, at most 1,000, with their states. The `failed`
        ones come first. For the next page, pass this page's ``next`` as `start`. With `arguments`,
        each item has the beginning of its job as text. Raises Unavailable."""
        db = derive(self._db, model=bytes, serializable=False)
        return await run_async(db, self._operations.read_page, start, limit, arguments)

    async def delete(self, id: str) -> bool:
        """Delete a job that is waiting, delayed or `failed`, even in a full store. Return False if
        there is no such job. Raises InvalidRequest if a worker has the job, Unavailable, or
        OutcomeUnknown if it could not find out whether the job was deleted."""
        db = derive(self._db, model=bytes, serializable=False)
        return await run_async(db, self._operations.delete, id)

    @asynccontextmanager
    async def take(
        self,
        *,
        ttl: int = 10,
        timeout: float | None = None,  # noqa: ASYNC109
    ) -> AsyncIterator[Job[V]]:
        """Take the first free job, or wait for one, even through outages. The job is finished when
        the ``async with`` block ends without an error.

        Raises WaitTimeout, which is a TimeoutError, if there is no job within `timeout` seconds. By
        default, this waits indefinitely; 0 checks once. Do not call `count` to decide whether to
        call this, because another worker may get the job in between. An idle worker that is frozen
        or dead delays a job by less than a second.

        In a store that is 85% full, workers slow down, and then wait until a compaction frees
        space. If the time is up first, this raises QuotaExceeded.

        The claim on the job is lost if it cannot be renewed for `ttl` seconds. The end of the
        block then raises LeaseLost, unless the job can still be finished: no other worker has
        touched it, and the block has not learned of the loss, which may have made it return early.
        """
        context = RecipeCallContext(self._db, f"a job in {self._keys.name!r}", timeout)
        finisher = None
        try:
            async with context.take_turn():
                state = await _wait_for_store(context, self._finder.look)
                if state is not None and not state.free:
                    context.check_deadline()
                claim = partial(self._claim_next_job, iter([state]), context)
                async with context.hold_lease(claim, ttl) as job:
                    lease, cancellations = context.lease, _count_cancellations()
                    assert lease is not None
                    try:
                        with allow_reserve(job.entry.key):
                            yield job
                    except Exception as error:
                        await self._put_back(job, lease, error)
                        raise
                    if has_reported_loss(lease) or (
                        _count_cancellations() > cancellations and not job.held
                    ):
                        raise LeaseLost(f"the claim on the job was lost: {job.entry.key}")
                    finisher = Finisher(self._keys, job.entry, lease)
                    await self._finish(finisher, self._continue_job(job, lease))
                    mark_own_keys_deleted(lease)
        except LeaseLost:
            if finisher is None:
                raise
            if not finisher.is_finished:
                await self._finish(finisher, self._start_call())

    async def _claim_next_job(
        self, states: Iterator[State | None], context: RecipeCallContext, lease: Lease
    ) -> Job[V]:
        state = next(states, None)  # with a second lease, it is out of date
        claimer = Claimer(self._finder, lease, state)
        try:
            while (entry := await _wait_for_store(context, claimer.claim)) is None:
                context.check_deadline()
                wait = self._wait_in_line if claimer.place.position else self._wait_for_free_job
                with suppress(Compacted):
                    await context.retry_while_unavailable(partial(wait, context, claimer))
            context.check_lease()
        except BaseException:
            # This context's client also grants the lease, if that is still on its way.
            cleanup = RecipeCallContext.without_waiting(context.db, "a job", _CLEANUP_SECONDS)
            with suppress(Error, RuntimeError):  # the client may be closed
                await cleanup.run(claimer.give_back)
            raise
        return Job(lease, context.to_typed_entry(entry))

    async def _wait_in_line(self, context: RecipeCallContext, claimer: Claimer) -> None:
        """Wait until a worker ahead leaves. Look for jobs now and then, in case it is frozen."""
        place = claimer.place
        watch = context.db.watch(start=place.watch_from, end=claimer.own, after=place.revision)
        async with watch as changes:
            while not await context.poll_event(changes, place.position * POLL_SECONDS):
                context.check_deadline()
                if await _wait_for_store(context, claimer.poll):
                    return

    async def _wait_for_free_job(self, context: RecipeCallContext, claimer: Claimer) -> None:
        watch = context.db.watch(prefix=f"{self._keys.name}/", after=claimer.place.revision)
        async with watch as changes:
            while not claimer.may_free_job(await context.wait_for_event(changes)):
                pass

    def _continue_job(self, job: Job[V], lease: Lease) -> RecipeCallContext:
        """Return a context that lasts as long as the claim."""
        return RecipeCallContext(self._db, f"the job {job.entry.key!r}", None, lease)

    async def _put_back(self, job: Job[V], lease: Lease, error: Exception) -> None:
        try:
            await self._continue_job(job, lease).run(self._retries.delay, job.entry, (lease, error))
        except Error as problem:
            message = "the job %r has failed, and may count as interrupted: %s"
            log.warning(message, job.entry.key, problem)

    async def _finish(self, finisher: Finisher, context: RecipeCallContext) -> None:
        context.check_lease()
        try:
            await context.run(finisher.finish)
        except Error as error:
            raise finisher.explain(error) from None


async def _wait_for_store(
    context: RecipeCallContext, make_plan: Callable[..., Generator[Any, Any, T]]
) -> T:
    """Run a worker's plan, through outages and while the store has no space."""

    async def attempt() -> T:
        try:
            return await run_async(context.db, make_plan)
        except OutcomeUnknown as error:
            # The request depends on the lease, or moves a job as any other worker would.
            raise convert_error(error, Unavailable) from None

    return await context.retry_while_unavailable(attempt, QuotaExceeded)


def _count_cancellations() -> int:
    """Return how often the current task was cancelled. A thread never is."""
    with suppress(RuntimeError):  # there is no event loop
        if task := current_task():
            return task.cancelling()
    return 0
