"""A job store that many APScheduler 3 schedulers share. docs/apscheduler.md explains it."""

import asyncio
import json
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
from zoneinfo import ZoneInfo

from apscheduler import events
from apscheduler.job import Job
from apscheduler.jobstores.base import BaseJobStore, ConflictingIdError, JobLookupError
from apscheduler.triggers import calendarinterval, combining, cron, interval
from apscheduler.triggers.date import DateTrigger
from apscheduler.util import ref_to_obj

from kvorum import Delete, Entry, Error, Get, Key, Lost, Put, Refused, Transaction
from kvorum.integrations._shared import Servers, check_json, connect

_TRIGGERS = {
    "date": DateTrigger,
    "interval": interval.IntervalTrigger,
    "cron": cron.CronTrigger,
    "calendarinterval": calendarinterval.CalendarIntervalTrigger,
    "and": combining.AndTrigger,
    "or": combining.OrTrigger,
}
_ENDED = events.EVENT_JOB_EXECUTED | events.EVENT_JOB_ERROR | events.EVENT_JOB_MISSED
_BACKLOG = 1000  # run times per claim, so that one job cannot stall the others
_ROUND = 0.1  # seconds of claiming before the claimed jobs start
_RETRY = 1  # seconds
_NEXT = "next_run_time"
_PLAIN = "args", "kwargs", "name", "executor", "misfire_grace_time", "coalesce", "max_instances"


class _Job(Job):  # type: ignore[misc]
    func: Any
    done = is_interrupted = False
    idle_since = 0.0

    def _get_run_times(self, now: datetime) -> Any:
        return self.times

    def notice_cancellation(self) -> None:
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


class _Decided(NamedTuple):
    """The trigger of a claimed job. It never ends, so the scheduler does not remove the job."""

    trigger: Any
    following: datetime | None

    def get_next_fire_time(self, previous: datetime, now: datetime) -> datetime:
        return self.following or now

    def __str__(self) -> str:
        return str(self.trigger)


class _Bounded(list[Any]):
    """The parts of a combined trigger. AndTrigger would loop forever if they do not agree."""

    left = 5 * _BACKLOG

    def __iter__(self) -> Iterator[Any]:
        self.left -= 1
        if self.left < 0:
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
        url: Servers = "",
        *,
        allow: Sequence[str],
        at_least_once: Sequence[str] = (),
        ttl: int = 10,
    ) -> None:
        if not all(isinstance(one, list | tuple) for one in (allow, at_least_once)):
            raise TypeError("allow and at_least_once must be lists of strings")
        self._url, self._allow, self._repeated, self._ttl = url, allow, at_least_once, int(ttl)

    def start(self, scheduler: Any, alias: str) -> None:
        super().start(scheduler, alias)
        self._known: dict[tuple[str, int], Any] = {}  # None if invalid or already claimed
        self._running: dict[str, Any] = {}
        self._claim: Any = None  # kept until its outcome is known
        self._failed, self._rejected = False, None
        self._is_saturated = False  # whether a job was passed over because its executor is busy
        self._observed: list[Any] = []
        self._leases = ExitStack()
        self._db = db = connect(self._url, "apscheduler/")
        self._lease = self._leases.enter_context(db.lease(ttl=self._ttl))
        wake = scheduler.wakeup
        self._mirror = db.mirror(on_change=lambda _: wake(), max_age=self._ttl).acquire()
        scheduler.add_listener(self._ended, _ENDED)

    def shutdown(self) -> None:
        if self._scheduler:
            self._scheduler.remove_listener(self._ended)
            with suppress(Error):
                self._settle()
            self._db.close()

    def lookup_job(self, job_id: str) -> Any:
        entry = self._db.get(_key(job_id))
        return entry and self._load(entry)

    def get_all_jobs(self) -> list[Any]:
        return sorted(filter(None, map(self._load, self._db.range(prefix="jobs/"))), key=_due)

    def add_job(self, job: Any) -> None:
        key = _key(job.id)
        if not self._db.commit(Put(key, _json(self._dump(job))), when=key.missing):
            self._rejected = job  # with replace_existing, update_job follows
            raise ConflictingIdError(job.id)

    def update_job(self, job: Any) -> None:
        if not isinstance(job.trigger, _Decided):  # the claim has already advanced it
            self._db.transact(self._merge, job, self._dump(job))
        elif not job.trigger.following:
            removed = events.JobEvent(events.EVENT_JOB_REMOVED, job.id, self._alias)
            self._scheduler._dispatch_event(removed)

    def _merge(self, tx: Transaction, job: Any, new: dict[str, Any]) -> None:
        if not (entry := tx.get(_key(job.id))):
            raise JobLookupError(job.id)
        if current := self._load(entry):
            old = current.stored
            if isinstance(job, _Job):  # modify_job: write only what it changed
                new = {name: new[name] for name in new if new[name] != job.stored.get(name)}
            elif job is self._rejected and _is_same_trigger(new["trigger"], old["trigger"]):
                new = new | {"trigger": old["trigger"], _NEXT: old[_NEXT]}
            new, last = old | new, current.last
            if new[_NEXT] != old[_NEXT] and last and _due(job) <= last.timestamp():
                new[_NEXT] = job.trigger.get_next_fire_time(last, last)  # claimed meanwhile
        tx.put(entry.key, _json(new))

    def remove_job(self, job_id: str) -> None:
        steps = Delete(_key(job_id)), Delete(prefix=_key(job_id, "runs") + "/")
        if not self._db.commit(*steps).deleted:
            raise JobLookupError(job_id)

    def remove_all_jobs(self) -> None:
        self._db.commit(Delete(prefix="jobs/"), Delete(prefix="runs/"))

    def get_due_jobs(self, now: datetime) -> list[Any]:
        """Claim the jobs that are due, and return those that this scheduler got."""
        jobs: list[Any] = []
        try:
            self._settle()
            until = monotonic() + _ROUND
            jobs += self._commit()
            for entry, job in self._available():
                if _due(job) > now.timestamp() or (jobs and monotonic() > until):
                    break
                self._known[entry.key, entry.mod_revision] = None
                try:
                    self._claim = self._prepare(entry, job, now.astimezone(UTC))
                except Exception as error:
                    self._logger.error("skipping %s: %r", entry.key, error)
                jobs += self._commit()
            self._failed = False
        except Error as error:
            if not self._failed:
                self._logger.warning("cannot claim jobs, will keep trying: %s", error)
            self._failed = True
        return jobs

    def get_next_run_time(self) -> Any:
        soon = datetime.now(UTC) + timedelta(seconds=_RETRY)
        with suppress(Exception):  # it would kill the scheduler's thread
            if not self._failed:
                _, job = next(self._available(), (None, None))
                times = [soon] if self._running or self._is_saturated else []
                return min([*times, job.next_run_time] if job else times, default=None)
        return soon

    def _available(self) -> Iterator[tuple[Entry, Any]]:
        """Yield the jobs and the abandoned runs that can be claimed, earliest first."""
        entries = dict(self._mirror.items())
        runs = {key.partition("/")[2] for key in entries if key.startswith(("runs/", "claims/"))}
        busy = Counter(unquote(name.partition("/")[0]) for name in runs)
        known, self._known, found = self._known, {}, []
        for key, entry in entries.items():
            kind, _, name = key.partition("/")
            is_free = f"claims/{name}" not in entries and name not in self._running
            if kind == "jobs" or (kind == "runs" and is_free):
                version = key, entry.mod_revision
                job = self._known[version] = (
                    known[version] if version in known else self._load(entry)
                )
                if job and (kind == "runs" or busy[job.id] < job.max_instances):
                    found.append((entry, job))
        self._is_saturated = False
        for entry, job in sorted(found, key=lambda pair: _due(pair[1])):
            here = list(self._running.values()).count(job)  # jobs are compared by ID
            if job.next_run_time and here < job.max_instances:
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
        claimed = Counter(one.id for one in self._running.copy().values() if one.runner is executor)
        return bool((claimed | Counter(executor._instances.copy())).total() < workers)

    def _prepare(self, entry: Entry, job: Any, now: datetime) -> Any:
        job.runner = self._scheduler._lookup_executor(job.executor)
        self._observe(job.runner)
        if iscoroutinefunction(job.func):
            job.notice_cancellation()
        kind, _, name = entry.key.partition("/")
        steps: list[Any] = [Put(entry.key, entry.raw)]
        following = job.next_run_time
        if kind == "runs":
            job.times = [_time(one) for one in job.stored["times"]]
            if not job.times:
                raise ValueError("it has no run times")
            job.misfire_grace_time = None
            self._logger.info("repeating a run of job %r that did not finish", job.id)
        else:
            name, job.times = f"{name}/{entry.mod_revision}", []
            while following and following <= now and len(job.times) < _BACKLOG:
                job.times.append(following)
                following = job.trigger.get_next_fire_time(following, now)
            if job.coalesce:
                del job.times[:-1]
                if following and following <= now:
                    following = job.trigger.get_next_fire_time(now, now)
            advanced = _json(job.stored | {_NEXT: following, "last": job.times[-1]})
            steps = [Put(entry.key, advanced) if following else Delete(entry.key)]
            if any(fnmatchcase(job.id, pattern) for pattern in self._repeated):
                steps.append(Put(f"runs/{name}", _json(job.stored | {"times": job.times})))
        job.trigger = _Decided(job.trigger, following)
        return entry, job, name, steps

    def _commit(self) -> list[Any]:
        """Send the prepared claim. An earlier attempt may have succeeded without a response."""
        if not self._claim:
            return []
        if not self._lease.held:
            with suppress(Lost):
                self._leases.close()
            self._lease = self._leases.enter_context(self._db.lease(ttl=self._ttl))
        entry, job, name, steps = self._claim
        key, lease = f"claims/{name}", self._lease.id
        try:
            made = self._db.commit(
                *steps, Put(key, "", lease=lease), when=entry, otherwise=Get(key), retry=True
            )
        except Refused as error:  # for example, it is too large
            self._claim = None
            self._logger.error("skipping %s: %r", entry.key, error)
            return []
        self._claim = None
        if not made and not (made.found and made.found[key].lease == lease):
            return []
        self._running[name] = job
        return [job]

    def _observe(self, executor: Any) -> None:
        """Notice runs that a custom executor reports as successful, but without any event."""
        if executor in self._observed:
            return
        self._observed.append(executor)
        report = executor._run_job_success

        def succeeded(job_id: str, job_events: list[Any]) -> None:
            running = () if job_events else self._running.copy().values()
            for job in running:
                if job.id == job_id and job.runner is executor and not job.done:
                    job.done = True  # `_settle` releases it
                    break
            report(job_id, job_events)

        executor._run_job_success = succeeded

    def _ended(self, event: Any) -> None:
        ended = event.scheduled_run_time.timestamp()
        for name, job in self._running.copy().items():
            if (event.jobstore, event.job_id) != (self._alias, job.id):
                continue
            # APScheduler reports these like errors of the job itself.
            if type(event.exception).__name__ in ("KeyboardInterrupt", "GreenletExit"):
                job.is_interrupted |= any(one.timestamp() == ended for one in job.times)
            if ended == job.times[-1].timestamp() and not job.is_interrupted:
                job.done = True
                with suppress(Error):  # _settle tries again
                    self._release(name, job)

    def _settle(self) -> None:
        """Release finished runs, and those that were interrupted or that an executor has lost."""
        len(self._mirror)  # raises Stale in a long outage, instead of waiting for timeouts
        for name, job in self._running.copy().items():
            if not job.runner._instances.get(job.id):
                job.idle_since = job.idle_since or monotonic()
            if job.done or 0 < job.idle_since < monotonic() - _RETRY:
                self._release(name, job)

    def _release(self, name: str, job: Any) -> None:
        kinds = ["claims", "runs"] if job.done else ["claims"]
        self._db.commit(*(Delete(f"{kind}/{name}") for kind in kinds), retry=True)
        self._running.pop(name, None)

    def _function(self, ref: str) -> Any:
        module, _, name = ref.partition(":")
        if name and ref in self._allow:
            return ref_to_obj(ref)
        found = module in self._allow and vars(import_module(module)).get(name)
        if isfunction(found) and found.__module__ == module:
            return found
        raise ValueError(f"{ref} is not allowed: add it to the job store's allow list")

    def _dump(self, job: Any) -> dict[str, Any]:
        state = job.__getstate__()
        arguments = {"args": list(state["args"]), "kwargs": dict(job.kwargs)}
        try:
            check_json(arguments)
        except TypeError as error:
            raise TypeError(f"the arguments of job {job.id!r} are not JSON: {error}") from None
        if self._function(job.func_ref) != job.func:
            raise ValueError(
                f"job {job.id!r} would call {job.func_ref}, which is not the function that was"
                " passed: define wrappers at the top level of a module, under their own name"
            )
        del state["id"], state["version"]
        return dict(json.loads(_json(state | arguments | {"trigger": _describe(job.trigger)})))

    def _load(self, entry: Entry) -> Any:
        try:
            state = entry.json()
            job = _Job(
                self._scheduler,
                id=unquote(entry.key.split("/")[1]),
                func=self._function(state["func"]),
                trigger=_trigger(**state["trigger"]),
                **{name: state[name] for name in _PLAIN},
            )
            job.func_ref, job._jobstore_alias, job.stored = state["func"], self._alias, entry.json()
            job.next_run_time, job.last = _time(state[_NEXT]), _time(state.get("last"))
        except Exception as error:
            self._logger.error("skipping %s: %r", entry.key, error)
            return None
        return job


def _time(text: str | None) -> Any:
    """Parse a time, and keep its offset, because calendar intervals continue from its date."""
    parsed = None if text is None else datetime.fromisoformat(text)
    if parsed is not None and parsed.tzinfo is None:
        raise ValueError(f"{text} has no time zone")
    return parsed


def _key(job_id: str, kind: str = "jobs") -> Key:
    return Key(f"{kind}/{quote(job_id, safe='')}")


def _due(job: Any) -> float:
    return float(job.next_run_time.timestamp() if job.next_run_time else "inf")


def _json(state: object) -> str:
    return json.dumps(state, default=_plain)


def _plain(value: Any) -> Any:
    if isinstance(value, date):
        return value.isoformat()
    if not isinstance(value, tzinfo):
        raise TypeError(f"cannot store {value!r}")
    if name := _zone_name(value):
        return name
    if (offset := value.utcoffset(None)) is None:
        raise TypeError(
            f"cannot store the time zone {value}, because other machines need its name: pass a name"
            ' such as timezone="Europe/Berlin" to the scheduler or the trigger, or set TZ'
        )
    return offset.total_seconds()


def _zone_name(zone: tzinfo) -> str | None:
    """Return the name of a zone in the IANA database. A copy in /etc/localtime has none."""
    with suppress(AttributeError, KeyError, TypeError, ValueError):
        return ZoneInfo(zone.key).key  # type: ignore[attr-defined]
    return None


def _describe(trigger: Any) -> dict[str, Any]:
    """Return the trigger's type and the arguments that create it."""
    kind = next((name for name in _TRIGGERS if _TRIGGERS[name] is type(trigger)), None)
    if not kind:
        raise TypeError(f"cannot store {trigger!r}: use one of APScheduler's own triggers")
    state: dict[str, Any] = trigger.__getstate__() | {"type": kind}
    del state["version"]
    if kind == "interval":
        state["seconds"] = state.pop("interval").total_seconds()
        if not _zone_name(state["timezone"]):  # the zone only affects how times are shown
            state["timezone"] = timezone(trigger.start_date.utcoffset())
    elif kind == "cron":
        state |= {one.name: str(one) for one in state.pop("fields") if not one.is_default}
    elif kind == "calendarinterval":
        names = "years", "months", "weeks", "days", "hour", "minute", "second"
        state |= zip(names, state.pop("interval") + state.pop("time"), strict=True)
    elif kind != "date":
        state["triggers"] = list(map(_describe, trigger.triggers))
    return state


def _trigger(type: str, **state: Any) -> Any:
    if isinstance(state.get("timezone"), int | float):
        state["timezone"] = timezone(timedelta(seconds=state["timezone"]))
    if "triggers" in state:
        state["triggers"] = _Bounded(_trigger(**one) for one in state["triggers"])
    return _TRIGGERS[type](**state)


def _is_same_trigger(new: dict[str, Any], old: dict[str, Any]) -> bool:
    """Compare two stored triggers. A start date does not count if it comes from the clock, as the
    defaults do, because it is then different each time the program starts."""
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
