"""What the tasks or threads of each client do. The same code runs both forms of the client."""

from __future__ import annotations

import asyncio
import math
import random
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, closing, contextmanager, suppress
from datetime import UTC, datetime
from itertools import count
from time import monotonic, sleep
from typing import Any, Final

from harness.client_forms import ClientRunner, enter, resolve
from kvorum import (
    Compacted,
    Entry,
    LeaseLost,
    OutcomeUnknown,
    Put,
    Restored,
    StaleMirror,
    Unavailable,
)
from kvorum.client.aio.keeper import RELEASE_TIMEOUT_SECONDS
from kvorum.client.settings import CONNECT_TIMEOUT_SECONDS
from kvorum.testing import history
from tests.e2e.client_chaos.faulty_cluster import REVISION_BUMP
from tests.e2e.client_chaos.record import (
    ADDITIONS_PER_COUNTER,
    JOB_PERIOD,
    PERMITS,
    RATE_LIMIT,
    RATE_PERIOD_SECONDS,
    Hold,
    PeriodicRun,
    Record,
    WatchedRange,
    Write,
)

TIMEOUT_SECONDS: Final = 1.5
TTL_SECONDS: Final = 3
MAX_AGE_SECONDS: Final = 2.0
TICK_SECONDS: Final = 0.02
SLACK_SECONDS: Final = 0.5
"""How late a call may end, in addition to the time in which this process was not running."""
WAIT_GRACE_SECONDS: Final = CONNECT_TIMEOUT_SECONDS + RELEASE_TIMEOUT_SECONDS
"""After its timeout, a call that waits for others finishes its request, and leaves the queue."""


class Phase:
    """The state that all workers share. Each phase has its own keys."""

    def __init__(self, echo_server: tuple[str, int], *, has_restore: bool) -> None:
        self.echo_server = echo_server
        self.paused_until = 0.0
        """Until then, the clients' event loops are blocked on purpose."""
        self.has_restore = has_restore
        self.prefix = "restore/" if has_restore else "faults/"
        self.record = Record()
        self.names, self.additions = count(), count()
        self.has_faults = self.is_stopping = self.is_over = False
        self._clock = 0.0, monotonic()
        self.final_log: dict[str, Entry] | None = None
        self.final_revision = math.inf

    def is_final(self, revision: int) -> bool:
        """A watch that has missed a restore is far ahead."""
        return 0 <= revision - self.final_revision < REVISION_BUMP / 2

    def get_running_time(self) -> float:
        """Return the seconds since the start, without those in which the process was stalled."""
        seconds, updated_at = self._clock
        return seconds + min(monotonic() - updated_at, TICK_SECONDS)

    def measure_stalls(self) -> None:
        while not self.is_over:
            sleep(TICK_SECONDS)
            is_paused = monotonic() < self.paused_until
            self._clock = self._clock[0] if is_paused else self.get_running_time(), monotonic()


class Worker:
    """One task or thread, which repeats one of the `STEPS` or runs one of the `OBSERVERS`."""

    def __init__(self, client: ClientRunner, phase: Phase, action: Action, seed: int) -> None:
        self.name = f"{action.__name__} of the {type(client.db).__name__}"
        self.succeeded_at = 0.0
        """When the last step that has succeeded began."""
        self.successes = 0
        self.last_error: BaseException | None = None
        self.is_up_to_date = False
        """Whether an observer has seen the final state."""
        self._client, self._phase, self._action = client, phase, action
        self._db, self._record = client.db.namespace(phase.prefix), phase.record
        self._rng = random.Random(seed)
        self.future = client.start(self._repeat_step() if action in STEPS else self._observe())

    async def _repeat_step(self) -> None:
        while not self._phase.is_stopping:
            started_at = monotonic()
            try:
                if self._client.is_async and self._phase.has_faults and self._rng.random() < 0.3:
                    await self._run_and_cancel()
                else:
                    await self._action(self)
            except (Unavailable, OutcomeUnknown, LeaseLost, TimeoutError) as error:
                self.last_error = error.with_traceback(None)
            else:
                self.succeeded_at = started_at
                self.successes += 1
            await self._client.sleep(self._rng.uniform(0, 1))

    async def _run_and_cancel(self) -> None:
        async with asyncio.timeout(10 ** self._rng.uniform(-4, 0.3)):
            await self._action(self)

    async def _observe(self) -> None:
        while not self._phase.is_over:
            try:
                await self._action(self)
                return
            except (Unavailable, Compacted) as error:
                self.last_error = error
            assert not self.is_up_to_date, f"it had missed nothing: {self.last_error!r}"

    @contextmanager
    def _ends_within(self, seconds: float = TIMEOUT_SECONDS) -> Iterator[None]:
        started_at = self._phase.get_running_time()
        try:
            yield
        finally:
            elapsed = self._phase.get_running_time() - started_at
            assert elapsed < seconds + SLACK_SECONDS, f"it took {elapsed:.1f} s, not {seconds} s"

    @contextmanager
    def _writing(self, writes: dict[Any, Write], name: object) -> Iterator[None]:
        write = writes[name] = Write()
        try:
            with self._ends_within():
                yield
        except Exception as error:
            write.has_failed = not isinstance(error, OutcomeUnknown)
            raise
        write.acknowledged_at = monotonic()

    @contextmanager
    def _waiting_through_outages(self) -> Iterator[None]:
        try:
            yield
        except (Unavailable, OutcomeUnknown, TimeoutError) as error:
            raise AssertionError(f"it gave up waiting: {error!r}") from error

    def _make_recipe(self, kind: str, *args: Any, name: str = "", **kwargs: Any) -> Any:
        return self._client.get_recipe(kind)(self._db, name or kind, *args, **kwargs)

    async def _work(self, claims: dict[str, Any]) -> None:
        """Hold the claims briefly, or sometimes for longer than a lease lasts."""
        start, is_long = monotonic(), self._rng.random() < 0.05
        holds = [Hold(resource, claim.token, start, start) for resource, claim in claims.items()]
        self._record.holds += holds
        for _ in range(30 * TTL_SECONDS if is_long else self._rng.randint(1, 4)):
            await self._client.sleep(0.05)
            now = monotonic()
            for hold in holds:
                if claims[hold.resource].held:
                    hold.end = now
            if not self._phase.has_faults:
                break

    async def _hold(self, resource: str, manager: Any) -> None:
        with self._waiting_through_outages():
            async with enter(manager) as claim:
                await self._work({resource: claim})

    # Steps

    async def use_register(self) -> None:
        value, operations = b"%d" % next(self._phase.names), self._record.operations
        put, start = history.Put(b"r", value), monotonic()
        try:
            with self._ends_within():
                await resolve(self._db.put("register", value))
        except (OutcomeUnknown, asyncio.CancelledError):
            operations.append(history.Operation(id(self), put, start))
            raise
        operations.append(history.Operation(id(self), put, start, monotonic(), history.PutResult()))
        start = monotonic()
        with self._ends_within():
            entry = await resolve(self._db.get("register", default=""))
        result = history.GetResult(0, (history.KeyValue(b"r", entry.value),), 1)
        get = history.Get(b"r")
        operations.append(history.Operation(id(self), get, start, monotonic(), result))

    async def append_to_log(self) -> None:
        name = f"log/{next(self._phase.names)}"
        with self._writing(self._record.appends, name):
            await resolve(self._db.commit(Put(f"{name}/a", ""), Put(f"{name}/b", "")))

    async def use_expiring_key(self) -> None:
        with self._ends_within():
            await resolve(self._db.put("expiring", "", ttl=1, retry=True))
        # Members that lag must not be taken for a restore.
        with self._ends_within():
            await resolve(self._db.with_options(serializable=True).get("expiring"))

    async def add_to_counter(self) -> None:
        number = next(self._phase.additions)
        counter, digit = divmod(number, ADDITIONS_PER_COUNTER)
        with self._writing(self._record.additions, number):
            await resolve(self._make_recipe("Counter", name=f"Counter/{counter}").add(4**digit))

    async def put_job(self) -> None:
        name = str(next(self._phase.names))
        with self._writing(self._record.jobs, name):
            await resolve(self._make_recipe("Queue").put(name))

    async def do_job(self) -> None:
        queue, record = self._make_recipe("Queue", max_attempts=4), self._record
        with suppress(ZeroDivisionError):
            async with enter(queue.take(ttl=TTL_SECONDS, timeout=1)) as job:
                record.job_ids[job.text].add(job.id)
                last = job.attempt - job.entry.version + 1  # the attempt that delayed it
                waited = monotonic() - record.failures.get((job.id, last), -math.inf)
                assert waited >= 2 ** (last - 1) or self._phase.has_restore, "an early retry"
                await self._work({f"job {job.text}": job})
                if self._rng.random() < 0.3:
                    record.failures[job.id, job.attempt] = monotonic()
                    raise ZeroDivisionError
                record.done_jobs.add(job.text)
            record.finished_jobs.append(job.text)

    async def run_periodic_job(self) -> None:
        """Take part for a short time, like a worker between two deployments."""
        runs, known = self._record.runs, len(self._record.runs)

        def run(lead: Any) -> None:
            for due in lead.every(JOB_PERIOD):
                runs.append(PeriodicRun(lead.token, datetime.now(UTC), due))
                lead.sleep(0.2)

        async def run_async(lead: Any) -> None:
            async for due in lead.every(JOB_PERIOD):
                runs.append(PeriodicRun(lead.token, datetime.now(UTC), due))
                await lead.sleep(0.2)

        function = run_async if self._client.is_async else run
        job = self._db.run_as_leader("periodic", function, ttl=TTL_SECONDS)
        try:
            await self._client.sleep(self._rng.uniform(0.3, 3))
        finally:
            await resolve(job.stop())
        if not any(one.started_at - one.due < JOB_PERIOD for one in runs[known:]):
            raise TimeoutError("no run was on time")

    async def hold_lock(self) -> None:
        await self._hold("lock", self._db.lock("lock", ttl=TTL_SECONDS))

    async def try_lock(self) -> None:
        mutex = self._db.lock("lock", ttl=TTL_SECONDS)
        # It may need a lease, a key and a look at the queue, even after its time is up.
        with self._ends_within(1 + 2 * TIMEOUT_SECONDS + WAIT_GRACE_SECONDS):
            lock = await resolve(mutex.acquire(blocking_timeout=1))
        if lock:
            try:
                await self._work({"lock": lock})
            finally:
                with self._ends_within(RELEASE_TIMEOUT_SECONDS):
                    await resolve(mutex.release())

    async def release_late(self) -> None:
        """Like a thread of a pool, acquire one object for two holders. The first loses the lock."""
        mutex = self._db.lock(f"shared/{next(self._phase.names)}", ttl=TTL_SECONDS)
        try:
            first = await resolve(mutex.acquire())
            await resolve(self._db.delete(first.key, retry=True))
            while first.held:
                await self._client.sleep(0.05)
            assert not await resolve(mutex.acquire(blocking=False)), "it has two holders"
            with suppress(LeaseLost):
                await resolve(mutex.release())
                raise AssertionError("the loss was not reported")
            await resolve(mutex.acquire())
        finally:
            with suppress(LeaseLost, RuntimeError, asyncio.CancelledError):
                await resolve(mutex.release())

    async def hold_permit(self) -> None:
        await self._hold("semaphore", self._make_recipe("Semaphore", PERMITS).take(ttl=TTL_SECONDS))

    async def read_or_write(self) -> None:
        kind = self._rng.choice(["read", "write"])
        await self._hold(kind, getattr(self._make_recipe("ReadWriteLock"), kind)(ttl=TTL_SECONDS))

    async def hold_partitions(self) -> None:
        async with enter(self._make_recipe("Partitions", 5).join(ttl=TTL_SECONDS)) as share:
            with self._waiting_through_outages():
                await resolve(share.rebalance())
                await self._client.sleep(0.1)
                partitions = await resolve(share.rebalance())
            await self._work({f"partition {owned.number}": owned for owned in partitions})

    async def wait_for_rate_limit(self) -> None:
        start = monotonic()
        limiter = self._make_recipe("RateLimiter", RATE_LIMIT, per=RATE_PERIOD_SECONDS)
        with self._waiting_through_outages():
            await resolve(limiter.wait())
        self._record.permits.append((start, monotonic()))

    async def meet_at_barrier(self) -> None:
        await resolve(self._make_recipe("Barrier", 2).wait(ttl=TTL_SECONDS, timeout=1.5))

    async def announce(self) -> None:
        key = f"service/{next(self._phase.names)}"
        async with enter(self._db.announce(key, "starting", ttl=TTL_SECONDS)) as announcement:
            for value in ("loading", "ready"):
                with suppress(Unavailable, OutcomeUnknown, LeaseLost), self._ends_within():
                    await resolve(announcement.update(value))
            while True:
                await self._client.sleep(0.3)
                with suppress(Unavailable):
                    if (await resolve(self._db.get(key, default=""))).text == "ready":
                        return

    # Observers

    async def _poll(self, watch: Any) -> Any:
        self.succeeded_at = monotonic()
        try:
            with suppress(TimeoutError), self._ends_within(0.2 + TIMEOUT_SECONDS):
                return await resolve(watch.wait(0.2))
        except Unavailable as error:
            raise AssertionError(f"the watch gave up: {error!r}") from error
        except Restored:
            assert self._phase.has_restore, "there was no restore"
            raise

    async def watch_log(self) -> None:
        async with enter(self._db.watch(prefix="log/")) as watch:
            watched = WatchedRange(watch.revision, watch.revision)
            self._record.watched.append(watched)
            while not self._phase.is_over:
                change = await self._poll(watch)
                if change and change.key == "log/last":
                    return
                watched.entries += [change.entry] if change else []
                watched.until = watch.revision
                self.is_up_to_date = self._phase.is_final(watch.revision)

    async def watch_quiet_key(self) -> None:
        async with enter(self._db.watch("log/last")) as watch:
            while not (self._phase.is_over or await self._poll(watch)):
                self.is_up_to_date = self._phase.is_final(watch.revision)

    async def watch_leaders(self) -> None:
        token = 0
        async with enter(self._db.leaders("lock")) as watch:
            while not (self._phase.is_over or self.is_up_to_date):
                if leader := await self._poll(watch):
                    assert leader.create_revision > token or self._phase.has_restore
                    token = leader.create_revision
                self.is_up_to_date = self._phase.is_final(watch.revision)

    async def mirror_log(self) -> None:
        async with enter(self._db.mirror(prefix="log/", max_age=MAX_AGE_SECONDS)) as mirror:
            while not (self._phase.is_over or self.is_up_to_date):
                await self._client.sleep(0.2)
                with suppress(StaleMirror):
                    now, entries = monotonic(), dict(mirror.items())
                    self.succeeded_at, self.is_up_to_date = now, entries == self._phase.final_log
                    if not self._phase.has_restore:
                        self._record.check_mirror(entries, now - MAX_AGE_SECONDS)

    async def use_own_sockets(self) -> None:
        """Keep one connection of the application's, and open many others."""
        async with self._connect_to_echo_server() as echo:
            while not (self._phase.is_over or self.is_up_to_date):
                async with self._connect_to_echo_server() as new_echo:
                    assert await echo() == await new_echo() == b"ping\n"
                await self._client.sleep(0.05)
                self.succeeded_at = monotonic()
                self.is_up_to_date = self._phase.final_log is not None

    @asynccontextmanager
    async def _connect_to_echo_server(self) -> AsyncIterator[Callable[[], Awaitable[bytes]]]:
        async def echo() -> bytes:
            send(b"ping\n")
            return bytes(await resolve(receive(5)))

        send: Callable[[bytes], object]
        receive: Callable[[int], object]
        connection: asyncio.StreamWriter | socket.socket
        if self._client.is_async:
            reader, connection = await asyncio.open_connection(*self._phase.echo_server)
            send, receive = connection.write, reader.readexactly
        else:
            connection = socket.create_connection(self._phase.echo_server)
            send, receive = connection.sendall, connection.recv
        with closing(connection):
            yield echo


Action = Callable[[Worker], Awaitable[None]]
STEPS: Final[tuple[Action, ...]] = (
    Worker.use_register,
    Worker.append_to_log,
    Worker.use_expiring_key,
    Worker.add_to_counter,
    Worker.put_job,
    Worker.do_job,
    Worker.run_periodic_job,
    Worker.hold_lock,
    Worker.try_lock,
    Worker.release_late,
    Worker.hold_permit,
    Worker.read_or_write,
    Worker.hold_partitions,
    Worker.wait_for_rate_limit,
    Worker.meet_at_barrier,
    Worker.announce,
)
OBSERVERS: Final[tuple[Action, ...]] = (
    Worker.watch_log,
    Worker.watch_quiet_key,
    Worker.watch_leaders,
    Worker.mirror_log,
    Worker.use_own_sockets,
)
