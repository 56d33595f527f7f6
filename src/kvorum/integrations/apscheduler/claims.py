"""Claims runs, so that only one scheduler starts each, and releases them when they have ended.

One transaction advances ``jobs/ID``, creates ``claims/ID/N`` with a lease and, for at least once,
``runs/ID/N`` without one. A run without a claim is repeated. For ``format``, see
`kvorum.client.format_marker`.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, suppress
from datetime import UTC, datetime, timedelta
from fnmatch import fnmatchcase
from inspect import iscoroutinefunction
from logging import Logger
from time import monotonic, time
from typing import Any, NamedTuple
from urllib.parse import unquote

from apscheduler.schedulers.base import STATE_PAUSED

from kvorum import (
    Client,
    Delete,
    Entry,
    Error,
    Get,
    InvalidRequest,
    Lease,
    LeaseLost,
    Put,
    WatchEvent,
)
from kvorum._toolkit.blocking.call_context import RecipeCallContext
from kvorum._toolkit.lowlevel import FORMAT_KEY, LaterFormat
from kvorum._toolkit.startup import RETRY_SECONDS
from kvorum.client import CommitResult
from kvorum.integrations.apscheduler.outages import (
    MAX_FAILOVER_SECONDS,
    OutageLog,
    Wait,
    extend_grace_time,
)
from kvorum.integrations.apscheduler.serialization import (
    MAX_RUNS_PER_CLAIM,
    NEXT_RUN_TIME,
    STORED_JOBS,
    JobSerializer,
    get_due_timestamp,
    parse_time,
    to_json,
)

_CLAIM_WINDOW_SECONDS = 0.1  # time spent claiming before the claimed jobs start


class ClaimedJobTrigger(NamedTuple):
    """The trigger of a claimed job. It never ends, so the scheduler does not remove the job."""

    trigger: Any
    next_time: datetime | None

    def get_next_fire_time(self, previous: datetime, now: datetime) -> datetime:
        return self.next_time or now

    def __str__(self) -> str:
        return str(self.trigger)


class RunClaimer:
    """The claims of one scheduler, from its start to its shutdown."""

    def __init__(
        self,
        db: Client,
        scheduler: Any,
        alias: str,
        *,
        serializer: JobSerializer,
        at_least_once: Sequence[str],
        ttl: int,
        logger: Logger,
    ) -> None:
        self._db, self._scheduler, self._alias, self._logger = db, scheduler, alias, logger
        self._serializer, self._at_least_once, self._ttl = serializer, at_least_once, ttl
        self._job_cache: dict[str, tuple[Entry, Any]] = {}  # None if invalid or already claimed
        self._running: dict[str, Any] = {}
        self._pending_claim: Any = None  # kept until its outcome is known
        self._failed = False
        self._is_saturated = False  # whether a job was skipped because its executor is busy
        self._blocked_jobs: list[Any] = []  # those at their max_instances
        self._hooked_executors: list[Any] = []
        self._leases = ExitStack()
        self._lease: Lease | None = None  # granted for the first claim, which a full store refuses
        self._arrivals: dict[str, tuple[int, float]] = {}  # each key's last revision, and when
        self.outages = OutageLog()
        self.is_connected = False

    def connect(self) -> None:
        with self.outages.measure():
            self._mirror = self._db.mirror(on_change=self._on_change, max_age=self._ttl).acquire()
        self._first_revision = self._mirror.revision
        self.is_connected = True

    def _on_change(self, change: WatchEvent) -> None:
        if change.entry is None:
            self._arrivals.pop(change.key, None)
        else:
            self._arrivals[change.key] = change.revision, time()
        self._scheduler.wakeup()

    def claim_due_jobs(self, now: datetime) -> list[Any]:
        """Claim the jobs that are due, and return those that this scheduler got."""
        jobs: list[Any] = []
        try:
            self.release_ended_runs()
            deadline = monotonic() + _CLAIM_WINDOW_SECONDS
            jobs += self._commit_claim()
            for entry, job in self._iter_claimable_jobs():
                if get_due_timestamp(job) > now.timestamp() or (jobs and monotonic() > deadline):
                    break
                self._job_cache[entry.key] = entry, None
                try:
                    self._pending_claim = self._prepare_claim(entry, job, now.astimezone(UTC))
                except Exception as error:
                    self._logger.error("skipping %s: %r", entry.key, error)
                jobs += self._commit_claim()
            if not jobs and any(due <= now for due in self._list_blocked_run_times()):
                self._probe_store()
            self._failed = False
        except Error as error:
            if not self._failed:
                self._logger.warning("cannot claim jobs, will keep trying: %s", error)
            self._failed = True
        for job in jobs:  # only now, because a later claim can delay the earlier ones
            self._allow_for_outages(job)
        return jobs

    def _list_blocked_run_times(self) -> list[datetime]:
        """Return when the jobs at their ``max_instances`` are due, unless it is too late anyway."""
        earliest = time() - MAX_FAILOVER_SECONDS
        return [
            job.next_run_time
            for job in self._blocked_jobs
            if job.next_run_time and job.misfire_grace_time is not None
            if get_due_timestamp(job) + job.misfire_grace_time > earliest
        ]

    def _probe_store(self) -> None:
        """Notice a failover that keeps another scheduler from releasing a run that has ended."""
        with self.outages.measure():
            self._db.get("jobs/")

    def _allow_for_outages(self, job: Any) -> None:
        """Only this claim's copy of the job gets the longer grace time."""
        if job.misfire_grace_time is not None:
            run_times = (run_time.timestamp() for run_time in job.times)
            waits = [*self.outages.list_waits(), *job.delivery]
            job.misfire_grace_time = extend_grace_time(
                job.misfire_grace_time, run_times, waits, time()
            )

    def _get_delivery(self, entry: Entry, job: Any) -> list[Wait]:
        """Return the period from sending a job until it arrived here. An idle scheduler has no
        other sign of a failover that has delayed the write, or its own watch."""
        revision, arrived_at = self._arrivals.get(entry.key, (0, 0.0))
        if revision != entry.mod_revision:
            if entry.mod_revision <= self._first_revision:
                return []  # it was stored before this scheduler started
            arrived_at = time()  # the mirror has it, and is about to report it
        return [Wait(job.sent_at.timestamp(), arrived_at)] if job.sent_at else []

    def get_next_run_time(self) -> Any:
        now = datetime.now(UTC)
        retry_at = now + timedelta(seconds=RETRY_SECONDS)
        with suppress(Exception):  # it would kill the scheduler's thread
            if not self._failed:
                _, job = next(self._iter_claimable_jobs(), (None, None))
                times = [retry_at] if self._running or self._is_saturated else []
                times += [due if due > now else retry_at for due in self._list_blocked_run_times()]
                return min([*times, job.next_run_time] if job else times, default=None)
        return retry_at

    def _iter_claimable_jobs(self) -> Iterator[tuple[Entry, Any]]:
        """Yield the jobs and the abandoned runs that can be claimed, earliest first."""
        entries = dict(self._mirror.items())
        if FORMAT_KEY in entries:
            raise LaterFormat.of(STORED_JOBS)
        runs = {key.partition("/")[2] for key in entries if key.startswith(("runs/", "claims/"))}
        run_counts = Counter(unquote(name.partition("/")[0]) for name in runs)
        cache, self._job_cache, candidates = self._job_cache, {}, []
        self._blocked_jobs = []
        for key, entry in entries.items():
            kind, _, name = key.partition("/")
            is_free = f"claims/{name}" not in entries and name not in self._running
            if kind == "jobs" or (kind == "runs" and is_free):
                # A mirror has new objects after a restore, which may have undone a claim.
                cached, job = cache.get(key, (None, None))
                job = job if cached is entry else self._serializer.deserialize(entry)
                self._job_cache[key] = entry, job
                if job and (kind == "runs" or run_counts[job.id] < job.max_instances):
                    candidates.append((entry, job))
                elif job:
                    self._blocked_jobs.append(job)
        self._is_saturated = False
        for entry, job in sorted(candidates, key=lambda pair: get_due_timestamp(pair[1])):
            local_runs = list(self._running.values()).count(job)  # jobs are compared by ID
            if job.next_run_time and local_runs < job.max_instances:
                if self._has_free_worker(job.executor):
                    yield entry, job
                else:
                    self._is_saturated = True

    def _has_free_worker(self, alias: str) -> bool:
        """Whether a job could start now. Otherwise, a scheduler whose workers all hang would keep
        claiming runs that others could do."""
        executor = self._scheduler._executors.get(alias)
        workers = getattr(getattr(executor, "_pool", None), "_max_workers", None)
        if workers is None:
            return True
        claimed = Counter(job.id for job in self._running.copy().values() if job.runner is executor)
        return bool((claimed | Counter(executor._instances.copy())).total() < workers)

    def _prepare_claim(self, entry: Entry, job: Any, now: datetime) -> Any:
        job.runner = self._scheduler._lookup_executor(job.executor)
        self._hook_executor_success(job.runner)
        job.delivery = self._get_delivery(entry, job)
        if iscoroutinefunction(job.func):
            job.track_cancellation()
        kind, _, name = entry.key.partition("/")
        ops: list[Any] = [Put(entry.key, entry.raw)]
        next_time = job.next_run_time
        if kind == "runs":
            job.times = [parse_time(text) for text in job.stored["times"]]
            if not job.times:
                raise ValueError("it has no run times")
            job.misfire_grace_time = None
            self._logger.info("repeating a run of job %r that did not finish", job.id)
        else:
            name, job.times = f"{name}/{entry.mod_revision}", []
            while next_time and next_time <= now and len(job.times) < MAX_RUNS_PER_CLAIM:
                job.times.append(next_time)
                next_time = job.trigger.get_next_fire_time(next_time, now)
            if job.coalesce:
                del job.times[:-1]
                if next_time and next_time <= now:
                    next_time = job.trigger.get_next_fire_time(now, now)
            advanced = to_json(job.stored | {NEXT_RUN_TIME: next_time, "last": job.times[-1]})
            ops = [Put(entry.key, advanced) if next_time else Delete(entry.key)]
            if any(fnmatchcase(job.id, pattern) for pattern in self._at_least_once):
                ops.append(Put(f"runs/{name}", to_json(job.stored | {"times": job.times})))
        job.trigger = ClaimedJobTrigger(job.trigger, next_time)
        return entry, job, name, ops

    def _commit_claim(self) -> list[Any]:
        """Send the prepared claim. An earlier attempt may have succeeded without a response."""
        if not self._pending_claim:
            return []
        entry, job, name, ops = self._pending_claim
        key, lease = f"claims/{name}", self._get_lease()
        try:
            result = self._commit(
                *ops,
                Put(key, "", lease=lease),
                Get(key),
                when=[entry, FORMAT_KEY.missing],
                otherwise=Get(key),
            )
        except InvalidRequest as error:  # for example, it is too large
            self._pending_claim = None
            self._logger.error("skipping %s: %r", entry.key, error)
            return []
        self._pending_claim = None
        job.claim = result.found.get(key)
        if not job.claim or job.claim.lease != lease.id or name in self._running:
            return []
        self._running[name] = job
        return [job]

    def _commit(self, *ops: Any, **options: Any) -> CommitResult:
        """Send a transaction that requires an existing entry, and changes or deletes it."""
        with self.outages.measure():
            context = RecipeCallContext.without_waiting(self._db, "a scheduler", None)
            return context.commit(*ops, **options)

    def _get_lease(self) -> Lease:
        if self._lease is None or not self._lease.held:
            with self.outages.measure():
                with suppress(LeaseLost):
                    self._leases.close()
                self._lease = self._leases.enter_context(self._db.lease(ttl=self._ttl))
        return self._lease

    def _hook_executor_success(self, executor: Any) -> None:
        """Detect runs that a custom executor reports as successful, but without any event."""
        if executor in self._hooked_executors:
            return
        self._hooked_executors.append(executor)
        report = executor._run_job_success

        def on_success(job_id: str, job_events: list[Any]) -> None:
            running = () if job_events else self._running.copy().values()
            for job in running:
                if job.id == job_id and job.runner is executor and not job.done:
                    job.done = True  # `release_ended_runs` releases it
                    break
            report(job_id, job_events)

        executor._run_job_success = on_success

    def on_job_ended(self, event: Any) -> None:
        scheduled_at = event.scheduled_run_time.timestamp()
        for name, job in self._running.copy().items():
            if (event.jobstore, event.job_id) != (self._alias, job.id):
                continue
            # APScheduler reports these like errors of the job itself.
            if type(event.exception).__name__ in ("KeyboardInterrupt", "GreenletExit"):
                job.is_interrupted |= any(
                    run_time.timestamp() == scheduled_at for run_time in job.times
                )
            if scheduled_at == job.times[-1].timestamp() and not job.is_interrupted:
                job.done = True
                with suppress(Error):  # `release_ended_runs` retries
                    self._release_claim(name, job)

    def release_ended_runs(self) -> None:
        """Release finished runs, and those that were interrupted or that an executor has lost."""
        with self.outages.measure():
            len(self._mirror)  # raises StaleMirror in a long outage, instead of awaiting timeouts
        for name, job in self._running.copy().items():
            if not job.runner._instances.get(job.id):
                job.idle_since = job.idle_since or monotonic()
            if job.done or 0 < job.idle_since < monotonic() - RETRY_SECONDS:
                self._release_claim(name, job)

    def _release_claim(self, name: str, job: Any) -> None:
        # Another scheduler may be repeating the run, with a claim of the same name.
        end = [Delete(f"runs/{name}")] if job.done else []
        self._commit(Delete(job.claim.key), *end, when=job.claim, otherwise=end)
        self._running.pop(name, None)

    def compare_with_store(self) -> None:
        """Release the claims that no run uses. A restore brings back those of finished runs, and a
        paused scheduler neither starts a pending claim nor retries a release."""
        with self._scheduler._jobstores_lock:  # held from each claim until its run is submitted
            entries = dict(self._mirror.items())
            if self._scheduler.state == STATE_PAUSED:
                self._pending_claim, self._job_cache = None, {}
                self.release_ended_runs()
            if any(entries.get(key) is not old for key, (old, _) in self._job_cache.items()):
                self._scheduler.wakeup()
            used = [job.claim for job in self._running.copy().values()]
            pending_key = self._pending_claim and f"claims/{self._pending_claim[2]}"
            for key, entry in entries.items():
                is_own = self._lease is not None and entry.lease == self._lease.id
                if is_own and entry not in used and key != pending_key:
                    self._commit(Delete(key), when=entry)
