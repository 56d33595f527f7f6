"""A job store that many APScheduler 3 schedulers share. See docs/integrations/apscheduler.md."""

import asyncio
import json
import os
import threading
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, suppress
from datetime import UTC, date, datetime, timedelta, timezone, tzinfo
from fnmatch import fnmatchcase
from functools import wraps
from importlib import import_module
from inspect import iscoroutinefunction, isfunction
from time import monotonic
from typing import Any, NamedTuple
from urllib.parse import quote, unquote
from uuid import uuid4
from zoneinfo import ZoneInfo

from apscheduler import events
from apscheduler.job import Job
from apscheduler.jobstores.base import BaseJobStore, ConflictingIdError, JobLookupError
from apscheduler.triggers import calendarinterval, combining, cron, interval
from apscheduler.triggers.date import DateTrigger
from apscheduler.util import ref_to_obj

from kvorum import Delete, Entry, Error, Get, InvalidRequest, Key, LeaseLost, Put, Transaction
from kvorum.integrations._scheduler_utils import (
    UrlOrClient,
    check_json_round_trip,
    connect_with_prefix,
)
from kvorum.integrations._startup import (
    OUTAGE_ERRORS,
    RETRY_SECONDS,
    get_log_level,
    get_startup_timeout,
)

_TRIGGER_TYPES = {
    "date": DateTrigger,
    "interval": interval.IntervalTrigger,
    "cron": cron.CronTrigger,
    "calendarinterval": calendarinterval.CalendarIntervalTrigger,
    "and": combining.AndTrigger,
    "or": combining.OrTrigger,
}
_JOB_ENDED_EVENTS = events.EVENT_JOB_EXECUTED | events.EVENT_JOB_ERROR | events.EVENT_JOB_MISSED
_MAX_RUNS_PER_CLAIM = 1000  # so that one job cannot stall the others
_CLAIM_WINDOW_SECONDS = 0.1  # time spent claiming before the claimed jobs start
_NEXT_RUN_TIME = "next_run_time"
_SIMPLE_FIELDS = (
    "args",
    "kwargs",
    "name",
    "executor",
    "misfire_grace_time",
    "coalesce",
    "max_instances",
)


class _StoredSchedulerJob(Job):  # type: ignore[misc]
    func: Any
    done = is_interrupted = False
    idle_since = 0.0

    def _get_run_times(self, now: datetime) -> Any:
        return self.times

    def track_cancellation(self) -> None:
        """Set `is_interrupted` if the task of a coroutine job is cancelled. APScheduler reports
        that like a CancelledError from one of the job's own tasks, which is just an error."""
        function = self.func

        @wraps(function)
        async def run(*args: Any, **kwargs: Any) -> Any:
            try:
                return await function(*args, **kwargs)
            except asyncio.CancelledError:
                task = asyncio.current_task()
                self.is_interrupted |= task is not None and task.cancelling() > 0
                raise

        self.func = run


class _ClaimedJobTrigger(NamedTuple):
    """The trigger of a claimed job. It never ends, so the scheduler does not remove the job."""

    trigger: Any
    next_time: datetime | None

    def get_next_fire_time(self, previous: datetime, now: datetime) -> datetime:
        return self.next_time or now

    def __str__(self) -> str:
        return str(self.trigger)


class _InitialJob(NamedTuple):
    """A job that was added before the scheduler started."""

    job: Any
    state: dict[str, Any]
    replace_existing: bool
    marker: Key
    """Written with the job. If the response is lost, the job may have had its only run before the
    retry, which must not add it again."""


class _IterationLimitedTriggerList(list[Any]):
    """The parts of a combined trigger. AndTrigger would loop forever if they do not agree."""

    iterations_left = 5 * _MAX_RUNS_PER_CLAIM

    def __iter__(self) -> Iterator[Any]:
        self.iterations_left -= 1
        if self.iterations_left < 0:
            raise ValueError("the triggers do not agree on a time")
        return super().__iter__()


class KvorumJobStore(BaseJobStore):  # type: ignore[misc]
    """Store jobs as JSON at `url`, which can also be a client. Without it, the environment
    variables apply, as for ``Client()``.

    `allow` lists the modules, or ``module:function`` references, that jobs may call. Jobs run at
    most once, unless their ID matches a pattern in `at_least_once`. The claims of a scheduler that
    dies expire after `ttl` seconds.
    """

    def __init__(
        self,
        url: UrlOrClient = "",
        *,
        allow: Sequence[str],
        at_least_once: Sequence[str] = (),
        ttl: int = 10,
    ) -> None:
        if not all(isinstance(argument, list | tuple) for argument in (allow, at_least_once)):
            raise TypeError("allow and at_least_once must be lists of strings")
        self._url, self._allow, self._at_least_once, self._ttl = url, allow, at_least_once, int(ttl)

    def start(self, scheduler: Any, alias: str) -> None:
        super().start(scheduler, alias)
        self._job_cache: dict[tuple[str, int], Any] = {}  # None if invalid or already claimed
        self._running: dict[str, Any] = {}
        self._pending_claim: Any = None  # kept until its outcome is known
        self._failed, self._conflicting_job = False, None
        self._is_saturated = False  # whether a job was skipped because its executor is busy
        self._hooked_executors: list[Any] = []
        self._leases = ExitStack()
        self._db = connect_with_prefix(self._url, "apscheduler/")
        self._unstored_jobs: list[_InitialJob] = []
        self._is_connected = self._is_start_deferred = False
        self._start_lock, self._stopped = threading.Lock(), threading.Event()
        self._pid = os.getpid()
        try:
            self._probe_cluster()
            self._connect()
        except OUTAGE_ERRORS as error:
            self._defer_start(error)
        scheduler.add_listener(self._on_job_ended, _JOB_ENDED_EVENTS)

    def _probe_cluster(self) -> None:
        self._db.with_options(timeout=get_startup_timeout(self._url)).get("jobs/")

    def _connect(self) -> None:
        db, wake = self._db, self._scheduler.wakeup
        with ExitStack() as leases:
            self._lease = leases.enter_context(db.lease(ttl=self._ttl))
            self._mirror = db.mirror(on_change=lambda _: wake(), max_age=self._ttl).acquire()
            self._leases = leases.pop_all()
        self._is_connected = True

    def _defer_start(self, error: Exception) -> None:
        """Continue in a thread, because the scheduler may be paused, or run in an event loop."""
        self._logger.warning("cannot store or run jobs yet, will keep trying: %s", error)
        self._is_start_deferred = True
        threading.Thread(
            target=self._retry_start, args=(self._stopped, error), name="kvorum-jobs", daemon=True
        ).start()

    def _retry_start(self, stopped: threading.Event, last_error: Exception) -> None:
        while not stopped.wait(RETRY_SECONDS) and self._is_waiting_for_cluster:
            try:
                self._probe_cluster()  # without the lock, which the application's calls need
                self._finish_start()
            except Exception as error:
                if type(error) is not type(last_error) and not stopped.is_set():
                    message = "cannot store or run jobs yet, will keep trying: %s"
                    self._logger.log(get_log_level(error), message, error)
                last_error = error

    @property
    def _is_waiting_for_cluster(self) -> bool:
        return self._is_start_deferred and self._pid == os.getpid()  # forks leave it to the parent

    def _finish_start(self) -> None:
        """Do what `start` has deferred, or raise the client's error. Every call begins with this,
        so that an initial job cannot overwrite a later change."""
        if not self._is_waiting_for_cluster:
            return
        with self._start_lock:
            if not self._is_connected:
                self._connect()
            while self._unstored_jobs:
                initial = self._unstored_jobs[0]
                try:
                    self._store_initial_job(initial)
                except (ConflictingIdError, InvalidRequest) as error:
                    self._logger.error("cannot add job %r: %s", initial.job.id, error)
                del self._unstored_jobs[0]
            self._is_start_deferred = False

    def _add_initial_job(self, job: Any, *, replace_existing: bool) -> None:
        marker = Key(f"added/{uuid4().hex}")
        initial = _InitialJob(job, self._serialize_job(job), replace_existing, marker)
        with self._start_lock:
            if not self._is_start_deferred:
                try:
                    self._store_initial_job(initial)
                except OUTAGE_ERRORS as error:
                    self._defer_start(error)
            if self._is_start_deferred:
                self._unstored_jobs.append(initial)

    def _store_initial_job(self, initial: _InitialJob) -> None:
        job, state, replace_existing, marker = initial
        key = _make_job_key(job.id)
        ops = Put(key, _to_json(state)), Put(marker, "")
        result = self._db.commit(*ops, when=[key.missing, marker.missing], otherwise=Get(marker))
        if result or marker in result.found:
            with suppress(Error):  # a leftover marker has no effect
                self._db.commit(Delete(marker), retry=True)
        elif replace_existing:
            self._conflicting_job = job
            self._db.transact(self._merge_job_update, job, state)
        else:
            raise ConflictingIdError(job.id)

    def shutdown(self) -> None:
        if not self._scheduler:
            return
        self._stopped.set()
        self._scheduler.remove_listener(self._on_job_ended)
        if self._is_waiting_for_cluster and self._unstored_jobs:
            try:
                self._probe_cluster()
                self._finish_start()
            except (Error, JobLookupError) as error:
                ids = [initial.job.id for initial in self._unstored_jobs]
                self._logger.error("shutting down before the jobs %s were stored: %s", ids, error)
        if self._is_connected:
            with suppress(Error):
                self._release_ended_runs()
        self._db.close()

    def lookup_job(self, job_id: str) -> Any:
        self._finish_start()
        entry = self._db.get(_make_job_key(job_id))
        return entry and self._deserialize_job(entry)

    def get_all_jobs(self) -> list[Any]:
        self._finish_start()
        return sorted(
            filter(None, map(self._deserialize_job, self._db.range(prefix="jobs/"))),
            key=_get_due_timestamp,
        )

    def add_job(self, job: Any) -> None:
        for pending, _, replace_existing in self._scheduler._pending_jobs:
            if pending is job:  # the scheduler is starting
                self._add_initial_job(job, replace_existing=replace_existing)
                return
        self._finish_start()
        key = _make_job_key(job.id)
        if not self._db.commit(Put(key, _to_json(self._serialize_job(job))), when=key.missing):
            self._conflicting_job = job  # with replace_existing, update_job follows
            raise ConflictingIdError(job.id)

    def update_job(self, job: Any) -> None:
        self._finish_start()
        if not isinstance(job.trigger, _ClaimedJobTrigger):  # the claim has already advanced it
            self._db.transact(self._merge_job_update, job, self._serialize_job(job))
        elif not job.trigger.next_time:
            removed = events.JobEvent(events.EVENT_JOB_REMOVED, job.id, self._alias)
            self._scheduler._dispatch_event(removed)

    def _merge_job_update(self, tx: Transaction, job: Any, new: dict[str, Any]) -> None:
        if not (entry := tx.get(_make_job_key(job.id))):
            raise JobLookupError(job.id)
        if current := self._deserialize_job(entry):
            old = current.stored
            if isinstance(job, _StoredSchedulerJob):  # modify_job: write only what it changed
                new = {name: new[name] for name in new if new[name] != job.stored.get(name)}
            elif job is self._conflicting_job and _is_same_trigger(new["trigger"], old["trigger"]):
                new = new | {"trigger": old["trigger"], _NEXT_RUN_TIME: old[_NEXT_RUN_TIME]}
            new, last = old | new, current.last
            if (
                new[_NEXT_RUN_TIME] != old[_NEXT_RUN_TIME]
                and last
                and _get_due_timestamp(job) <= last.timestamp()
            ):
                # The job was claimed meanwhile.
                new[_NEXT_RUN_TIME] = job.trigger.get_next_fire_time(last, last)
        tx.put(entry.key, _to_json(new))

    def remove_job(self, job_id: str) -> None:
        self._finish_start()
        ops = Delete(_make_job_key(job_id)), Delete(prefix=_make_job_key(job_id, "runs") + "/")
        if not self._db.commit(*ops).deleted:
            raise JobLookupError(job_id)

    def remove_all_jobs(self) -> None:
        self._finish_start()
        self._db.commit(Delete(prefix="jobs/"), Delete(prefix="runs/"))

    def get_due_jobs(self, now: datetime) -> list[Any]:
        """Claim the jobs that are due, and return those that this scheduler got."""
        if self._is_start_deferred:
            self._failed = True
            return []
        jobs: list[Any] = []
        try:
            self._release_ended_runs()
            deadline = monotonic() + _CLAIM_WINDOW_SECONDS
            jobs += self._commit_claim()
            for entry, job in self._iter_claimable_jobs():
                if _get_due_timestamp(job) > now.timestamp() or (jobs and monotonic() > deadline):
                    break
                self._job_cache[entry.key, entry.mod_revision] = None
                try:
                    self._pending_claim = self._prepare_claim(entry, job, now.astimezone(UTC))
                except Exception as error:
                    self._logger.error("skipping %s: %r", entry.key, error)
                jobs += self._commit_claim()
            self._failed = False
        except Error as error:
            if not self._failed:
                self._logger.warning("cannot claim jobs, will keep trying: %s", error)
            self._failed = True
        return jobs

    def get_next_run_time(self) -> Any:
        retry_at = datetime.now(UTC) + timedelta(seconds=RETRY_SECONDS)
        with suppress(Exception):  # it would kill the scheduler's thread
            if not self._failed:
                _, job = next(self._iter_claimable_jobs(), (None, None))
                times = [retry_at] if self._running or self._is_saturated else []
                return min([*times, job.next_run_time] if job else times, default=None)
        return retry_at

    def _iter_claimable_jobs(self) -> Iterator[tuple[Entry, Any]]:
        """Yield the jobs and the abandoned runs that can be claimed, earliest first."""
        entries = dict(self._mirror.items())
        runs = {key.partition("/")[2] for key in entries if key.startswith(("runs/", "claims/"))}
        run_counts = Counter(unquote(name.partition("/")[0]) for name in runs)
        cache, self._job_cache, candidates = self._job_cache, {}, []
        for key, entry in entries.items():
            kind, _, name = key.partition("/")
            is_free = f"claims/{name}" not in entries and name not in self._running
            if kind == "jobs" or (kind == "runs" and is_free):
                version = key, entry.mod_revision
                job = self._job_cache[version] = (
                    cache[version] if version in cache else self._deserialize_job(entry)
                )
                if job and (kind == "runs" or run_counts[job.id] < job.max_instances):
                    candidates.append((entry, job))
        self._is_saturated = False
        for entry, job in sorted(candidates, key=lambda pair: _get_due_timestamp(pair[1])):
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
        if iscoroutinefunction(job.func):
            job.track_cancellation()
        kind, _, name = entry.key.partition("/")
        ops: list[Any] = [Put(entry.key, entry.raw)]
        next_time = job.next_run_time
        if kind == "runs":
            job.times = [_parse_time(text) for text in job.stored["times"]]
            if not job.times:
                raise ValueError("it has no run times")
            job.misfire_grace_time = None
            self._logger.info("repeating a run of job %r that did not finish", job.id)
        else:
            name, job.times = f"{name}/{entry.mod_revision}", []
            while next_time and next_time <= now and len(job.times) < _MAX_RUNS_PER_CLAIM:
                job.times.append(next_time)
                next_time = job.trigger.get_next_fire_time(next_time, now)
            if job.coalesce:
                del job.times[:-1]
                if next_time and next_time <= now:
                    next_time = job.trigger.get_next_fire_time(now, now)
            advanced = _to_json(job.stored | {_NEXT_RUN_TIME: next_time, "last": job.times[-1]})
            ops = [Put(entry.key, advanced) if next_time else Delete(entry.key)]
            if any(fnmatchcase(job.id, pattern) for pattern in self._at_least_once):
                ops.append(Put(f"runs/{name}", _to_json(job.stored | {"times": job.times})))
        job.trigger = _ClaimedJobTrigger(job.trigger, next_time)
        return entry, job, name, ops

    def _commit_claim(self) -> list[Any]:
        """Send the prepared claim. An earlier attempt may have succeeded without a response."""
        if not self._pending_claim:
            return []
        if not self._lease.held:
            with suppress(LeaseLost):
                self._leases.close()
            self._lease = self._leases.enter_context(self._db.lease(ttl=self._ttl))
        entry, job, name, ops = self._pending_claim
        key, lease = f"claims/{name}", self._lease.id
        try:
            result = self._db.commit(
                *ops, Put(key, "", lease=lease), when=entry, otherwise=Get(key), retry=True
            )
        except InvalidRequest as error:  # for example, it is too large
            self._pending_claim = None
            self._logger.error("skipping %s: %r", entry.key, error)
            return []
        self._pending_claim = None
        if not result and not (result.found and result.found[key].lease == lease):
            return []
        self._running[name] = job
        return [job]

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
                    job.done = True  # `_release_ended_runs` releases it
                    break
            report(job_id, job_events)

        executor._run_job_success = on_success

    def _on_job_ended(self, event: Any) -> None:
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
                with suppress(Error):  # `_release_ended_runs` retries
                    self._release_claim(name, job)

    def _release_ended_runs(self) -> None:
        """Release finished runs, and those that were interrupted or that an executor has lost."""
        len(self._mirror)  # raises StaleMirror in a long outage, instead of waiting for timeouts
        for name, job in self._running.copy().items():
            if not job.runner._instances.get(job.id):
                job.idle_since = job.idle_since or monotonic()
            if job.done or 0 < job.idle_since < monotonic() - RETRY_SECONDS:
                self._release_claim(name, job)

    def _release_claim(self, name: str, job: Any) -> None:
        kinds = ["claims", "runs"] if job.done else ["claims"]
        self._db.commit(*(Delete(f"{kind}/{name}") for kind in kinds), retry=True)
        self._running.pop(name, None)

    def _resolve_allowed_function(self, ref: str) -> Any:
        module, _, name = ref.partition(":")
        if name and ref in self._allow:
            return ref_to_obj(ref)
        function = module in self._allow and vars(import_module(module)).get(name)
        if isfunction(function) and function.__module__ == module:
            return function
        raise ValueError(f"{ref} is not allowed: add it to the job store's allow list")

    def _serialize_job(self, job: Any) -> dict[str, Any]:
        state = job.__getstate__()
        arguments = {"args": list(state["args"]), "kwargs": dict(job.kwargs)}
        try:
            check_json_round_trip(arguments)
        except TypeError as error:
            raise TypeError(f"the arguments of job {job.id!r} are not JSON: {error}") from None
        if self._resolve_allowed_function(job.func_ref) != job.func:
            raise ValueError(
                f"job {job.id!r} would call {job.func_ref}, which is not the function that was"
                " passed: define wrappers at the top level of a module, under their own name"
            )
        del state["id"], state["version"]
        return dict(
            json.loads(_to_json(state | arguments | {"trigger": _serialize_trigger(job.trigger)}))
        )

    def _deserialize_job(self, entry: Entry) -> Any:
        try:
            state = entry.json()
            job = _StoredSchedulerJob(
                self._scheduler,
                id=unquote(entry.key.split("/")[1]),
                func=self._resolve_allowed_function(state["func"]),
                trigger=_deserialize_trigger(**state["trigger"]),
                **{name: state[name] for name in _SIMPLE_FIELDS},
            )
            job.func_ref, job._jobstore_alias, job.stored = state["func"], self._alias, entry.json()
            job.next_run_time, job.last = (
                _parse_time(state[_NEXT_RUN_TIME]),
                _parse_time(state.get("last")),
            )
        except Exception as error:
            self._logger.error("skipping %s: %r", entry.key, error)
            return None
        return job


def _parse_time(text: str | None) -> Any:
    """Parse a time, and keep its offset, because calendar intervals continue from its date."""
    parsed = None if text is None else datetime.fromisoformat(text)
    if parsed is not None and parsed.tzinfo is None:
        raise ValueError(f"{text} has no time zone")
    return parsed


def _make_job_key(job_id: str, kind: str = "jobs") -> Key:
    return Key(f"{kind}/{quote(job_id, safe='')}")


def _get_due_timestamp(job: Any) -> float:
    return float(job.next_run_time.timestamp() if job.next_run_time else "inf")


def _to_json(state: object) -> str:
    return json.dumps(state, default=_serialize_date_or_zone)


def _serialize_date_or_zone(value: Any) -> Any:
    if isinstance(value, date):
        return value.isoformat()
    if not isinstance(value, tzinfo):
        raise TypeError(f"cannot store {value!r}")
    if name := _get_zone_name(value):
        return name
    if (offset := value.utcoffset(None)) is None:
        raise TypeError(
            f"cannot store the time zone {value}, because other machines need its name: pass a name"
            ' such as timezone="Europe/Berlin" to the scheduler or the trigger, or set TZ'
        )
    return offset.total_seconds()


def _get_zone_name(zone: tzinfo) -> str | None:
    """Return the name of a zone in the IANA database. A copy in /etc/localtime has none."""
    with suppress(AttributeError, KeyError, TypeError, ValueError):
        return ZoneInfo(zone.key).key  # type: ignore[attr-defined]
    return None


def _serialize_trigger(trigger: Any) -> dict[str, Any]:
    """Return the trigger's type and the arguments that create it."""
    kind = next((name for name in _TRIGGER_TYPES if _TRIGGER_TYPES[name] is type(trigger)), None)
    if not kind:
        raise TypeError(f"cannot store {trigger!r}: use one of APScheduler's own triggers")
    state: dict[str, Any] = trigger.__getstate__() | {"type": kind}
    del state["version"]
    if kind == "interval":
        state["seconds"] = state.pop("interval").total_seconds()
        if not _get_zone_name(state["timezone"]):  # the zone only affects how times are shown
            state["timezone"] = timezone(trigger.start_date.utcoffset())
    elif kind == "cron":
        state |= {field.name: str(field) for field in state.pop("fields") if not field.is_default}
    elif kind == "calendarinterval":
        names = "years", "months", "weeks", "days", "hour", "minute", "second"
        state |= zip(names, state.pop("interval") + state.pop("time"), strict=True)
    elif kind != "date":
        state["triggers"] = list(map(_serialize_trigger, trigger.triggers))
    return state


def _deserialize_trigger(type: str, **state: Any) -> Any:
    if isinstance(state.get("timezone"), int | float):
        state["timezone"] = timezone(timedelta(seconds=state["timezone"]))
    if "triggers" in state:
        state["triggers"] = _IterationLimitedTriggerList(
            _deserialize_trigger(**child) for child in state["triggers"]
        )
    return _TRIGGER_TYPES[type](**state)


def _is_same_trigger(new: dict[str, Any], old: dict[str, Any]) -> bool:
    """Compare two stored triggers. A start date does not count if it comes from the clock, as the
    defaults do, because it is then different each time the application starts."""
    parts, old_parts = new.get("triggers", ()), old.get("triggers", ())
    if len(parts) != len(old_parts) or not all(map(_is_same_trigger, parts, old_parts)):
        return False
    ignored: dict[str, Any] = {"triggers": None}
    if start := new.get("start_date"):
        parsed = datetime.fromisoformat(start)
        is_today = parsed.tzinfo is None and abs(parsed.date() - datetime.now(UTC).date()).days <= 1
        if parsed.microsecond or is_today:
            ignored["start_date"] = None
    if new["type"] == "interval":
        ignored["timezone"] = None
    return new | ignored == old | ignored
