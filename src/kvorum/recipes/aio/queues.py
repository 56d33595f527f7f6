"""Queues of jobs.

The keys below a queue's name are:

- ``jobs/POSITION``: the jobs, in order. The position of a new job is its ID. After a failure, it is
  ``REVISION_ID.ATTEMPTS``. A worker writes the key again before it starts, so a free job with a
  later version was interrupted.
- ``waiting/REVISION-LEASE``: the workers that look for a job. Only the first watches the queue.
- ``taken/POSITION``: marks a job that a worker has, with the worker's lease.
- ``jobs-delayed/SECONDS/POSITION``: a job that waits for its next attempt.
- ``timers/SECONDS/POSITION``: expires when that job is due, so no clocks have to agree. Jobs with
  the same delay are due in order, so workers only look at the first few of each.
- ``failed/ID``: a job without any attempts left.
- ``fence``: lets a producer find out what became of a lost request.
- ``format``: see `kvorum.client.format_marker`.

The values of ``fence`` and of the workers' keys are descriptions (`kvorum._toolkit.descriptions`).
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from math import inf
from os import urandom
from time import monotonic
from typing import Final, Generic

from kvorum._toolkit.aio.call_context import Fence, RecipeCallContext, check_client_type
from kvorum._toolkit.aio.waiting_line import Place, WaitingLine
from kvorum._toolkit.descriptions import Description, Kind, describe_process
from kvorum._toolkit.lowlevel import (
    FORMAT_KEY,
    MAX_RETRY_DELAY_SECONDS,
    IsEmpty,
    Scan,
    Touch,
    V,
    check_int,
    check_nonempty_str,
    convert_error,
    get_retry_delay,
    refuse_if_later,
)
from kvorum._toolkit.recent_state import RecentState
from kvorum.client import (
    AccessDenied,
    AsyncClient,
    AsyncWatch,
    CommitResult,
    Delete,
    Entry,
    Error,
    Get,
    InvalidRequest,
    Key,
    Lease,
    LeaseLost,
    OutcomeUnknown,
    Put,
    TxnGuard,
    TxnOp,
    Unavailable,
    WatchEvent,
)
from kvorum.client.aio.resource_lifecycle import current_task_or_thread
from kvorum.client.operations.kv import shrink_refused_batch
from kvorum.recipes.aio.queue_hints import CANDIDATE_JOBS, State, get_hints
from kvorum.recipes.claim_types import Job, Position

_DUE_JOBS: Final = 8
"""How many jobs with the same delay a worker checks at once."""
_MAX_BATCH_OPS: Final = 128
"""Jobs per transaction, which is etcd's default for --max-txn-ops."""
_MAX_BATCH_BYTES: Final = 1 << 20
"""etcd accepts requests of up to 1.5 MiB."""
_CLEANUP_SECONDS: Final = 2.0
"""How long a worker that was interrupted tries to give back a job."""
_RECEIPT_SECONDS: Final = 10
_DUE_CHECK_SECONDS: Final = 1.0
"""How often a worker that has free jobs also looks for delayed ones."""
_FENCE_VALUE: Final = Description(Kind.QUEUE).encode()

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
    can count if the worker dies then. Each attempt stores the job once more in the history, so
    leave space for that in the quota.

    A job can be done twice, for example if a worker freezes for longer than ``ttl``. Make sure that
    this does no harm, or prevent late writes as described in `Claim`.

    With a `typed` client, jobs are objects of that type.

    Taking and finishing a job needs two to five requests, however many workers there are. The
    queue is therefore not made for thousands of messages per second. Do not
    create other keys that start with ``name + "/"``. One small key stays there when the queue is
    empty, so that ``kvorumctl queues`` still lists it. To remove a queue, delete that prefix.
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
        self._name = check_nonempty_str("name", name)
        self._description = f"the queue {name!r}"
        self._max_attempts = (
            inf if max_attempts is None else check_int("max_attempts", max_attempts, 1)
        )
        self._retry_delay = check_int("retry_delay", retry_delay, maximum=MAX_RETRY_DELAY_SECONDS)
        self._next_due_check = 0.0
        self._hints = get_hints(name)
        self._recent_fence = RecentState[Fence]()
        self._may_describe = True
        self._line = WaitingLine(f"{name}/waiting/", watched=2)
        self._format_key = Key(f"{name}/{FORMAT_KEY}")

    async def _commit(self, context: RecipeCallContext, *ops: TxnOp) -> CommitResult:
        """Raises InvalidRequest if a later release has taken over the queue."""
        result = await context.commit(*ops, when=self._format_key.missing)
        return refuse_if_later(result, f"the key {self._format_key!r} of {self._description}")

    async def put(self, value: V | str, *, timeout: float | None = None) -> str:  # noqa: ASYNC109
        """Add a job exactly once, even if a server fails in the meantime, and return its ID.

        This takes up to `timeout` seconds; by default, the client's timeout. It then raises
        Unavailable, or OutcomeUnknown if it could not find out whether the job was added.
        """
        context = RecipeCallContext.without_waiting(self._db, self._description, timeout)
        return await self._add_batch([context.encode_value(value)], context)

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
        context = RecipeCallContext.without_waiting(self._db, self._description, timeout)
        added = 0
        for batch in _split_into_batches(map(context.encode_value, values)):
            if timeout is None:
                context = RecipeCallContext.without_waiting(self._db, self._description, None)
            await self._add_batch(batch, context)
            added += len(batch)
        return added

    async def _add_batch(self, batch: list[bytes], context: RecipeCallContext) -> str:
        """Return the ID of the last job."""
        while True:
            fence = (recent := self._recent_fence.take()) or await self._read_fence(context)
            # The keys start with the store's current revision, so they sort in the order in which
            # the jobs were added, without synchronized clocks.
            prefix = f"{self._name}/jobs/{fence.revision:016x}-{urandom(8).hex()}"
            puts = [Put(f"{prefix}-{number:08x}", value) for number, value in enumerate(batch)]
            when: list[TxnGuard] = [self._format_key.missing]
            if recent:  # another process may have added a job with a later revision
                when.append(IsEmpty(prefix, f"{self._name}/jobs0"))
            # A job that only just fits into this request could never be taken. These conditions are
            # always true, and as long as the keys that later requests need.
            if len(batch[0]) > _MAX_BATCH_BYTES:
                when += [Key(prefix + "-" * 64).missing] * 9
            describes = self._may_describe and fence.value != _FENCE_VALUE
            write = self._write_with_description if describes else self._write_jobs
            try:
                if revision := await write(puts, fence, when, context):
                    self._hints.record_added(str(puts[0].key), revision, is_last=len(puts) == 1)
                    return _parse_position(str(puts[-1].key))
                self._recent_fence.record_conflict()
            except AccessDenied:
                if recent:  # a producer need not be allowed to read jobs
                    self._recent_fence.record_conflict()
                elif describes:
                    self._may_describe = False
                else:
                    raise
            except InvalidRequest as error:
                half = shrink_refused_batch(error, len(batch))
                await self._add_batch(batch[:half], context)
                batch = batch[half:]

    async def _write_jobs(
        self, puts: list[Put], fence: Fence, when: list[TxnGuard], context: RecipeCallContext
    ) -> int:
        if revision := await context.write_at_most_once(puts, fence=fence, when=when):
            self._recent_fence.keep(fence._replace(revision=revision))
        return revision

    async def _write_with_description(
        self, puts: list[Put], fence: Fence, when: list[TxnGuard], context: RecipeCallContext
    ) -> int:
        """For the first jobs of a queue."""
        fence = fence._replace(value=_FENCE_VALUE)
        puts = [*puts, Put(fence.key, fence.value)]
        revision = await context.write_at_most_once(puts, fence=fence, when=when)
        if revision > fence.revision:  # otherwise, the fence has changed again
            self._recent_fence.keep(fence._replace(mod_revision=revision, revision=revision))
        return revision

    async def _read_fence(self, context: RecipeCallContext) -> Fence:
        key = f"{self._name}/fence"
        state = await self._commit(context, Get(key))
        fence = Fence.read_from(state, key, f"{self._name}/")
        return fence._replace(value=state.found[key].raw) if key in state.found else fence

    async def count(self, *, timeout: float | None = None) -> int:  # noqa: ASYNC109
        """Return the number of unfinished jobs, including those that workers are doing, and those
        that wait for another attempt. Raises Unavailable after `timeout` seconds; by default, the
        client's timeout."""
        context = RecipeCallContext.without_waiting(self._db, self._description, timeout)
        scans = Scan(f"{self._name}/jobs/", 1), Scan(f"{self._name}/jobs-delayed/", 1)
        return sum((await self._commit(context, *scans)).counts)

    async def failed(self) -> dict[str, Entry[V]]:
        """Return the jobs that have no attempts left, by their IDs, oldest first. Jobs that were
        added within a second of each other may be swapped. To discard one, delete its entry's key.
        Raises Unavailable."""
        await self._commit(RecipeCallContext.without_waiting(self._db, self._description, None))
        jobs = self._db.range(prefix=f"{self._name}/failed/")
        return {_parse_position(entry.key): entry async for entry in jobs}

    async def requeue(self, id: str) -> bool:
        """Move a `failed` job to the end of the queue, where it starts with its first attempt.
        Return False if there is no such job. Raises Unavailable."""
        context = RecipeCallContext.without_waiting(self._db, self._description, None)
        state = await self._commit(context, Get(f"{self._name}/failed/{id}"))
        for entry in state.found.values():
            await self._move_to_end(entry, f"{id}.0", state.revision, context)
        return bool(state.found)

    async def _move_to_end(
        self, entry: Entry, id_and_attempts: str, revision: int, context: RecipeCallContext
    ) -> None:
        key = f"{self._name}/jobs/{revision:016x}_{id_and_attempts}"
        await context.commit(Delete(entry.key), Put(key, entry.value), when=entry)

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

        The claim on the job is lost if it cannot be renewed for `ttl` seconds. The end of the
        block then raises LeaseLost, unless the job can still be finished: no other worker has
        touched it, and the block has not learned of the loss, which may have made it return early.
        """
        context = RecipeCallContext(self._db, f"a job in {self._name!r}", timeout)
        succeeded, is_finished = None, False
        try:
            async with context.take_turn():
                state = self._hints.guess_state()
                if state is None and monotonic() >= self._hints.contended_until:
                    state = await self._read_state(context)
                    if not state.free:
                        context.check_deadline()
                claim = partial(self._claim_next_job, iter([state]), context)
                async with context.hold_lease(claim, ttl) as job:
                    cancellations = _count_cancellations()
                    job.lease._hide_id()
                    try:
                        yield job
                    except Exception as error:
                        await self._put_back(job.entry, job.lease, error)
                        raise
                    if job.lease._has_reported_loss or (
                        _count_cancellations() > cancellations and not job.held
                    ):
                        raise LeaseLost(f"the claim on the job was lost: {job.entry.key}")
                    succeeded = job
                    await self._finish_job(job)
                    is_finished = job.lease._is_reusable = True
        except LeaseLost:
            if succeeded is None:
                raise
            if not is_finished:
                await self._finish_job(succeeded, is_late=True)

    async def _claim_next_job(
        self, states: Iterator[State | None], context: RecipeCallContext, lease: Lease
    ) -> Job[V]:
        """Try the first free job. Who loses it joins the waiting workers, and each of those tries
        another one."""
        state = next(states, None)  # with a second lease, it is out of date
        if state is not None and state.is_guess:
            if claimed := await self._try_claim(state.free[0], lease, context, own=None):
                return claimed
            self._hints.upcoming.record_conflict()
            state = await self._read_state(context)
        if state is not None:
            self._hints.record_read(state)
        own, index = self._line.make_key(self._hints.revision, lease), 0
        if state is not None and not state.free:
            state = await self._read_state(context, own, _make_worker_put(own, lease))
        while True:
            if state is None:
                state = await self._read_state(context, own, _make_worker_put(own, lease))
                index = self._hints.choose_job(state)
            if not state.free:
                state, index = await self._wait_for_job(state, own, context), 0
                continue
            job, state = state.free[index % len(state.free)], None
            if self._is_due_for_delay(job):
                await self._delay_interrupted(job, context)
            elif claimed := await self._try_claim(job, lease, context, own):
                return claimed

    async def _try_claim(
        self, job: Entry, lease: Lease, context: RecipeCallContext, own: str | None
    ) -> Job[V] | None:
        """``own`` is the worker's key in ``waiting/``, or None if the job is a guess."""
        entry = None
        try:
            if own is None:
                entry = await self._claim_if_first(job, lease, context)
            else:
                entry = await self._claim(job, lease, context, Delete(own))
            if entry is not None and not lease.held:
                raise LeaseLost(f"the claim on the job was lost: {job.key}")
        except BaseException:
            await self._give_back(job, entry, lease)
            raise
        return None if entry is None else Job(lease, context.to_typed_entry(entry))

    def _list_claim_ops(self, job: Entry, lease: Lease) -> tuple[TxnOp, ...]:
        """Writing the job's key again counts the attempt, and lets a previous worker that resumes
        late detect that it has lost the job."""
        return (
            Put(self._make_marker_key(job), describe_process(Kind.QUEUE), lease=lease.id),
            Touch(job.key),
            Get(job.key),
        )

    async def _claim(
        self, job: Entry, lease: Lease, context: RecipeCallContext, *leave: Delete
    ) -> Entry | None:
        """Return the job's new entry if this worker has it."""
        marker = self._make_marker_key(job)
        result = await context.commit(
            *self._list_claim_ops(job, lease),
            *leave,
            when=[job, self._format_key.missing],
            otherwise=(Get(marker), Get(job.key)),
        )
        # The lease also identifies an earlier request whose response was lost.
        is_own = result or (marker in result.found and result.found[marker].lease == lease.id)
        return result.found.get(job.key) if is_own else None

    async def _claim_if_first(
        self, job: Entry, lease: Lease, context: RecipeCallContext
    ) -> Entry | None:
        """Like `_claim`, unless a job is ahead of this one, or is delayed and could be due.

        These conditions can become true later, so a second request would not stop the first. After
        a lost response, this raises Unavailable, and the worker starts over with another lease.
        """
        delayed = f"{self._name}/jobs-delayed/"
        is_first = (
            IsEmpty(f"{self._name}/jobs/", job.key),
            IsEmpty(delayed, _get_prefix_end(delayed)),
        )
        try:
            result = await context.db.commit(
                *self._list_claim_ops(job, lease), when=[job, self._format_key.missing, *is_first]
            )
        except OutcomeUnknown as error:
            raise convert_error(error, Unavailable) from None
        return result.found.get(job.key)

    def _make_marker_key(self, job: Entry[object]) -> str:
        return f"{self._name}/taken/{_parse_position(job.key)}"

    def _scan(self, own: str) -> list[Scan]:
        prefix = self._name
        scans = [
            Scan(f"{prefix}/jobs/", self._hints.scan_limit),
            Scan(f"{prefix}/jobs-delayed/", 1),
            Scan(f"{prefix}/taken/"),
        ]
        return [*scans, *self._line.scan(own)] if own else scans

    async def _read_state(self, context: RecipeCallContext, own: str = "", *join: Put) -> State:
        """``own`` is the worker's key in ``waiting/``, which ``join`` writes first."""
        while True:
            result = await self._commit(context, *join, *self._scan(own))
            found, revision, join = result.found, result.revision, ()
            total, delayed, taken = result.counts[:3]
            jobs = [job for key, job in found.items() if key.startswith(f"{self._name}/jobs/")]
            free = [job for job in jobs if self._make_marker_key(job) not in found]
            place = self._line.locate(result, own) if own else Place(revision)
            self._hints.revision = revision
            self._hints.scan_limit = taken + place.workers + CANDIDATE_JOBS
            has_more = total > len(jobs)
            if delayed and (not (free or has_more) or monotonic() >= self._next_due_check):
                has_due_jobs = await context.retry_while_unavailable(
                    partial(self._return_due_jobs, context)
                )
                self._next_due_check = 0 if has_due_jobs else monotonic() + _DUE_CHECK_SECONDS
                has_more |= has_due_jobs
            if free or not has_more:
                return State(free, place, is_alone=not (taken or delayed), is_complete=not has_more)

    async def _return_due_jobs(self, context: RecipeCallContext) -> bool:
        """Move the first delayed jobs whose timers have expired. Return whether there were any."""
        prefix, has_due_jobs = f"{self._name}/jobs-delayed/", False
        start, end = prefix, _get_prefix_end(prefix)
        while jobs := {
            f"{self._name}/timers/{job.key.removeprefix(prefix)}": job
            async for job in context.db.range(start=start, end=end, limit=_DUE_JOBS)
        }:
            timers = await context.commit(*map(Get, jobs))
            for timer, job in jobs.items():
                if timer not in timers.found:
                    has_due_jobs = True
                    await self._move_to_end(
                        job, job.key.rpartition("_")[2], timers.revision, context
                    )
            last = max(job.key for job in jobs.values())
            start = _get_prefix_end(last.removesuffix(_parse_position(last)))
        return has_due_jobs

    async def _wait_for_job(self, state: State, own: str, context: RecipeCallContext) -> State:
        """Wait until there may be a job, or this worker may have advanced."""

        async def watch() -> None:
            after = state.place.revision
            async with context.db.watch(prefix=f"{self._name}/", after=after) as changes:
                await self._wait_for_free_job(changes, context)

        async def poll() -> State | None:
            polled = await self._read_state(context, own)
            return polled if polled.free or polled.place.position < state.place.position else None

        polled = await self._line.wait(context, own, state.place, watch, poll)
        return polled or await self._read_state(context, own)

    async def _wait_for_free_job(
        self, changes: AsyncWatch[WatchEvent], context: RecipeCallContext
    ) -> None:
        """Wait until a job is added, becomes free again, or is due."""
        finished = ""
        while True:
            change = await context.wait_for_event(changes)
            is_job = change.key.startswith(f"{self._name}/jobs/")
            # A worker that has finished a job deletes it and then its marker, in one transaction.
            # If only the marker is deleted, the job is free again.
            if change.entry is None:
                if is_job:
                    finished = _parse_position(change.key)
                elif change.key.startswith(f"{self._name}/timers/") or (
                    change.key.startswith(f"{self._name}/taken/")
                    and _parse_position(change.key) != finished
                ):
                    return
            # Later versions are written by workers that take the job.
            elif (is_job and change.entry.version == 1) or change.key == self._format_key:
                return

    def _is_due_for_delay(self, job: Entry) -> bool:
        """Whether a free job was interrupted, and must not be retried at once."""
        position, interruptions = Position.parse(job), job.version - 1
        if interruptions and position.attempts >= self._max_attempts:
            return True
        return interruptions > (0 if position.was_interrupted else 1)

    async def _delay_interrupted(self, job: Entry, context: RecipeCallContext) -> None:
        for entry in (await context.commit(Get(job.key), when=job)).found.values():
            await self._delay(entry, context, None)

    async def _put_back(self, job: Entry[V], lease: Lease, error: Exception) -> None:
        try:
            await self._delay(
                job, RecipeCallContext(self._db, f"the job {job.key!r}", None, lease), error
            )
        except Error as problem:
            log.warning("the job %r has failed, and counts as interrupted: %s", job.key, problem)

    async def _delay(
        self, job: Entry[object], context: RecipeCallContext, error: Exception | None
    ) -> None:
        """Delay a job that has failed, or set it aside, unless another worker has touched it."""
        position = Position.parse(job)
        if error is None or job.version > 2:
            position = position._replace(was_interrupted=True)
        revision = (await context.commit(Get(self._make_marker_key(job)))).revision
        name = position._replace(order=f"{revision:016x}").format()
        # Even without a delay for exceptions, a job must not kill one worker after another.
        first = max(self._retry_delay, 1) if error is None else self._retry_delay
        delay = int(get_retry_delay(first, position.attempts))
        if is_last := position.attempts >= self._max_attempts:
            puts = [Put(f"{self._name}/failed/{position.id}", job.raw)]
        elif delay:
            puts = [
                Put(f"{self._name}/jobs-delayed/{delay}/{name}", job.raw),
                Put(f"{self._name}/timers/{delay}/{name}", "", ttl=delay),
            ]
        else:
            puts = [Put(f"{self._name}/jobs/{name}", job.raw)]
        deletes = Delete(job.key), Delete(self._make_marker_key(job))
        if await context.commit(*deletes, *puts, when=job) and is_last:
            message = "%s has set aside the job %s after %d attempts%s"
            cause = "" if error else ", because its worker has crashed or was interrupted"
            log.error(
                message, self._description, position.id, position.attempts, cause, exc_info=error
            )

    async def _give_back(self, job: Entry, claimed: Entry | None, lease: Lease) -> None:
        """Undo a claim whose block has not started, so that the attempt does not count."""
        context = RecipeCallContext.without_waiting(self._db, self._description, _CLEANUP_SECONDS)
        with suppress(Error, RuntimeError):  # the client may be closed
            # The first request may still be on its way. After a second, it can have no effect.
            if claimed := claimed or await self._claim(job, lease, context):
                # A version cannot be taken back, so the job gets a new key in the same place.
                position = Position.parse(job)
                position = position._replace(
                    order=f"{position.order.partition('+')[0]}+{claimed.mod_revision:x}",
                    was_interrupted=position.was_interrupted or job.version > 1,
                )
                put = Put(f"{self._name}/jobs/{position.format()}", claimed.raw)
                marker = self._make_marker_key(job)
                await context.commit(Delete(job.key), Delete(marker), put, when=claimed)

    async def _finish_job(self, job: Job[V], *, is_late: bool = False) -> None:
        """Delete the job. If the response is lost, a receipt shows the next attempt that this
        worker has deleted it, and not another one. The receipt is deleted with the lease, which may
        serve further jobs first."""
        key, lease = job.entry.key, job.lease
        description, receipt = f"the job {key!r}", f"{self._name}/done/{lease._id:x}"
        token = b"%d" % job.token
        if is_late:
            context = RecipeCallContext.without_waiting(self._db, description, None)
            put = Put(receipt, token, ttl=_RECEIPT_SECONDS)
        else:
            context = RecipeCallContext(self._db, description, None, lease)
            context.check_lease()
            put = Put(receipt, token, lease=lease._id)
        try:
            deletes = Delete(key), Delete(self._make_marker_key(job.entry))
            finished = await context.commit(*deletes, put, when=job, otherwise=Get(receipt))
        except Unavailable as error:
            raise LeaseLost(f"the claim on {description} was lost: {error}") from None
        if not (finished or any(entry.raw == token for entry in finished.found.values())):
            raise LeaseLost(f"another worker has taken over the job: {key}")


def _make_worker_put(key: str, lease: Lease) -> Put:
    return Put(key, describe_process(Kind.QUEUE), lease=lease)


def _count_cancellations() -> int:
    """Return how often the current task was cancelled. A thread never is."""
    return int(getattr(current_task_or_thread(), "cancelling", int)())


def _split_into_batches(values: Iterable[bytes]) -> Iterator[list[bytes]]:
    """Split the values into lists that fit into one transaction each."""
    batch: list[bytes] = []
    size = 0
    for value in values:
        if batch and (len(batch) == _MAX_BATCH_OPS or size + len(value) > _MAX_BATCH_BYTES):
            yield batch
            batch, size = [], 0
        batch.append(value)
        size += len(value)
    if batch:
        yield batch


def _parse_position(key: str) -> str:
    return key.rpartition("/")[2]


def _get_prefix_end(prefix: str) -> str:
    """Return the first key after those with a prefix that ends in a slash."""
    return prefix.removesuffix("/") + "0"
