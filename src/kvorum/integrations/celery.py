"""Celery on Kvorum: `configure`, and a scheduler for beat with failover.

See docs/integrations/celery.md and celery-beat.md.
"""

from __future__ import annotations

import json
import logging
import os
import socket
import sys
import time
from collections.abc import Callable, Iterator, MutableMapping
from contextlib import ExitStack, suppress
from datetime import UTC, datetime, timedelta
from functools import cached_property, partial
from queue import Empty, SimpleQueue
from threading import Event, Thread, current_thread
from typing import Any, Final
from uuid import NAMESPACE_URL, uuid4, uuid5
from zoneinfo import ZoneInfo

import celery
from celery import Celery, Task, beat, schedules
from celery.exceptions import Ignore, ImproperlyConfigured, Reject

from kvorum.client import AsyncClient, Client, Delete, Get, Key, Lock, Mirror, Put
from kvorum.client.errors import Error, LeaseLost, OutcomeUnknown, Unavailable
from kvorum.integrations._celery_client import create_client, get_ttl_setting
from kvorum.integrations._scheduler_utils import check_json_round_trip

log = logging.getLogger(__name__)

_MIN_CELERY_VERSION: Final = (5, 5)
_DAY_SECONDS: Final = 86_400
_NEVER: Final = 2**62
_CRON_FIELDS: Final = ("minute", "hour", "day_of_week", "day_of_month", "month_of_year")
_KEY_KINDS: Final = ("entries", "disabled", "runs")
_MAX_POLL_MS: Final = 5000
"""The longest time between two calls of a custom schedule's ``is_due``."""
_MAX_BACKOFF_SECONDS: Final = 600
_UNUSED_HOOKS: Final = ("apply_entry", "is_due", "populate_heap", "reserve")
"""Methods of Celery's scheduler that this one never calls."""


def configure(
    app: Celery,
    store: str | os.PathLike[str] | Client[Any] | AsyncClient[Any] | None = None,
    *,
    broker: bool = True,
    results: bool = True,
    beat: bool = True,
) -> None:
    """Make Kvorum the application's broker, result backend and scheduler.

    `store` is a directory for `kvorum.embed.local`, a cluster's URL, or a client, such as that of
    `kvorum.embed.join`. By default, it is the setting ``kvorum_url``. Nothing is opened until it is
    needed. Set `broker`, `results` or `beat` to False to keep another one.

    Raises ImproperlyConfigured for a version of Celery that is too old. The program exits with a
    message if other settings override these, and a worker if they cannot work.
    """
    if celery.VERSION < _MIN_CELERY_VERSION:
        raise ImproperlyConfigured(f"Kvorum needs Celery 5.5 or later, not {celery.__version__}")
    if store is not None:
        app.conf.kvorum_url = store
    expected: dict[str, str] = {}
    if broker:
        from kvorum.integrations.celery_broker import BROKER_URL, install

        install(app)
        expected = dict.fromkeys(("broker_url", "broker_read_url", "broker_write_url"), BROKER_URL)
    if results:
        expected["result_backend"] = "kvorum.integrations.celery_backend:Backend"
        app.conf.result_backend = expected["result_backend"]
    if beat:
        app.conf.beat_scheduler = f"{__name__}:Scheduler"

    def check(**_: object) -> None:
        for name, value in expected.items():
            if getattr(app.conf, name) != value:
                # Celery only logs the exceptions of a signal's receivers.
                raise SystemExit(
                    f"Celery would not use Kvorum, because {name} is set. Remove it, and"
                    f" CELERY_{name.upper()} from the settings and the environment"
                )

    app.on_after_configure.connect(check, weak=False)
    if app.configured:
        check()


def _now_ms() -> int:
    """Return the Unix time in milliseconds. Integers give the same results on every machine."""
    return time.time_ns() // 1_000_000


def _is_schedule_predictable(schedule: Any) -> bool:
    """Whether the due times can be computed in advance. Subclasses and other clocks can change them
    in any way, so those schedules must be polled, as Celery's own scheduler does."""
    is_builtin = type(schedule) in (schedules.schedule, schedules.crontab, schedules.solar)
    is_patched = not vars(schedule).keys().isdisjoint(("is_due", "now", "remaining_estimate"))
    return is_builtin and not is_patched and schedule.nowfun is None


def _encode_schedule(schedule: Any) -> Any:
    if type(schedule) is schedules.crontab:
        return {field: sorted(getattr(schedule, field)) for field in _CRON_FIELDS}
    return schedule.seconds if type(schedule) is schedules.schedule else None


def _decode_entry(text: str | bytes) -> dict[str, Any]:
    entry = dict(json.loads(text))
    if isinstance(entry["schedule"], dict):
        entry["schedule"] = schedules.crontab(**entry["schedule"])
    entry["last_run_at"] = datetime.fromtimestamp(entry.pop("since", time.time()), UTC)
    return entry


class Entries(MutableMapping[str, dict[str, Any]]):
    """The entries in the store, in the format of ``beat_schedule``. Changes apply immediately."""

    def __init__(self, app: Any) -> None:
        self._app, self._db = app, create_client(app)

    def __setitem__(self, name: str, value: dict[str, Any]) -> None:
        entry = beat.ScheduleEntry(name, app=self._app, **value)
        plan = _BeatEntrySchedule(entry)
        schedule = _encode_schedule(entry.schedule)
        if not schedule or plan.is_polled or getattr(entry.schedule, "relative", False):
            raise ValueError(
                f"only plain intervals and crontabs can be stored, not {entry.schedule} of the"
                f" class {type(entry.schedule).__name__}: put this entry into beat_schedule"
            )
        plan.validate_schedule()
        stored = {field: getattr(entry, field) for field in ("task", "args", "kwargs", "options")}
        stored |= {"schedule": schedule, "since": entry.last_run_at.timestamp()}
        if not isinstance(entry.args, list | tuple):
            raise TypeError(f"the args of {name!r} must be a list or a tuple")
        task = self._app.tasks.get(entry.task)
        default = task.serializer if task else self._app.conf.task_serializer
        is_json = entry.options.get("serializer", default) == "json"
        try:
            check_json_round_trip([*entry.args, dict(entry.kwargs)], allow_tuples=is_json)
        except TypeError as error:
            raise TypeError(f"the arguments of {name!r} cannot be stored: {error}") from None
        self._db.put(f"beat/entries/{name}", json.dumps(stored), retry=True)

    def __getitem__(self, name: str) -> dict[str, Any]:
        if (stored := self._db.get(f"beat/entries/{name}")) is None:
            raise KeyError(name)
        try:
            entry = _decode_entry(stored.value)
        except Exception as error:
            raise ValueError(f"the stored entry {name!r} is invalid: {error!r}") from None
        del entry["last_run_at"]
        return entry

    def __contains__(self, name: object) -> bool:
        return self._db.get(f"beat/entries/{name}") is not None

    def clear(self) -> None:
        for name in list(self):  # without reading them, because they may be invalid
            del self[name]

    def __delitem__(self, name: str) -> None:
        if not self._db.get(f"beat/entries/{name}"):
            raise KeyError(name)
        self._db.commit(*(Delete(f"beat/{kind}/{name}") for kind in _KEY_KINDS), retry=True)

    def __iter__(self) -> Iterator[str]:
        return (entry.key for entry in self._db.namespace("beat/entries/").range())

    def __len__(self) -> int:
        return self._db.count(prefix="beat/entries/")

    def disable(self, name: str) -> None:
        """Stop sending an entry, which may also be one from ``beat_schedule``."""
        self._db.put(f"beat/disabled/{name}", "", retry=True)

    def enable(self, name: str) -> None:
        """Send an entry again, from now on."""
        self._db.delete(f"beat/disabled/{name}", retry=True)

    def disabled(self) -> list[str]:
        """Return the names of all disabled entries."""
        return [entry.key for entry in self._db.namespace("beat/disabled/").range()]

    def close(self) -> None:
        self._db.close()


class _BeatEntrySchedule:
    """When an entry is due. This depends only on the entry and on its last recorded run, unless
    the schedule `is_polled`."""

    last_run_at = wake_at = 0
    pending = 0
    """When a polled at-least-once schedule reported that it was due, until that run is sent."""
    guards: list[Any]

    def __init__(self, entry: Any) -> None:
        self.entry, self.options = entry, dict(entry.options)
        self.at_least_once = self.options.pop("at_least_once", False)
        catch_up = self.options.pop("catch_up", _DAY_SECONDS if self.at_least_once else 0)
        if not isinstance(catch_up, int | float) or catch_up < 0:
            raise ValueError(f"catch_up of {entry.name!r} must be seconds, not {catch_up!r}")
        if self.at_least_once not in (True, False):
            raise ValueError(f"at_least_once of {entry.name!r} must be True or False")
        self.catch_up = int(1000 * catch_up)
        if not entry.task or not isinstance(entry.schedule, schedules.BaseSchedule):
            raise ValueError(f"entry {entry.name!r} needs a task and a schedule")
        self.is_polled = not _is_schedule_predictable(entry.schedule)
        self._reject_unusable_options()
        zone = entry.schedule.now().tzinfo
        name = self.options.pop("timezone", getattr(zone, "zone", None))  # pytz has a `zone`
        self.zone = ZoneInfo(name) if name else zone
        self.rule, self.deadline = _encode_schedule(entry.schedule), _NEVER
        if self.is_polled:
            self.rule = f"is_due of {type(entry.schedule).__name__}"
        elif isinstance(self.rule, dict):
            self.rule["timezone"] = str(self.zone)
            self.deadline = 1000 * (entry.app.conf.beat_cron_starting_deadline or _NEVER)
        elif self.rule is None:
            self.rule = type(entry.schedule).__name__
        elif not self.rule >= 0.001:
            raise ValueError(f"the interval of {entry.name!r} must be at least 0.001 seconds")

    def _reject_unusable_options(self) -> None:
        entry, reasons = self.entry, {"task_id": "each run has its own ID"}
        if entry.options.get("retry") or "retry_policy" in entry.options:
            reasons |= dict.fromkeys(("retry", "retry_policy"), "use at_least_once instead")
        if self.is_polled:
            reasons |= dict.fromkeys(("catch_up", "timezone"), "its schedule decides when it runs")
        elif type(entry.schedule) is schedules.schedule and not entry.schedule.relative:
            reasons["timezone"] = "an interval has no time zone"
        for option in sorted(reasons.keys() & entry.options):
            raise ValueError(f"{entry.name!r} cannot have the option {option}: {reasons[option]}")
        if "due" in (entry.options.get("headers") or {}):
            raise ValueError(f"{entry.name!r} cannot have the header due: the scheduler sets it")
        if type(entry).is_due is not beat.ScheduleEntry.is_due:
            raise ValueError(f"override is_due in the schedule of {entry.name!r}, not in its entry")

    def validate_schedule(self) -> None:
        """Raise an exception if the schedule does not work."""
        if self.is_polled:
            self.entry.is_due()
        else:
            self.next_due_after(_now_ms())

    def poll_schedule(self) -> bool:
        """Return whether the schedule is due, and set `wake_at` to the time of the next poll."""
        schedule, elapsed = (
            self.entry.schedule,
            timedelta(seconds=time.time() - self.last_run_at / 1000),
        )
        now = schedule.now()  # its clock may differ from the system's
        last = (
            (now.astimezone(UTC) - elapsed).astimezone(now.tzinfo) if now.tzinfo else now - elapsed
        )
        is_due, seconds = schedule.is_due(last)
        wait = round(1000 * seconds) if isinstance(seconds, int | float) else _MAX_POLL_MS
        self.wake_at = _now_ms() + max(min(wait, _MAX_POLL_MS), 1)
        return bool(is_due)

    def next_due_after(self, time_ms: int) -> int:
        """Return the first due time after `time_ms`, or for a polled schedule, when to poll it."""
        schedule = self.entry.schedule
        if self.is_polled:
            return 0
        if isinstance(self.rule, dict):
            return self._find_next_cron_time(time_ms / 1000)
        if isinstance(self.rule, float) and not (schedule.relative and self.rule >= 60):
            interval: int = round(self.rule * 1000)
            return time_ms + interval - (time_ms - self.last_run_at) % interval
        # Query other schedules with a frozen clock, set late enough not to get the same event.
        frozen_time = datetime.fromtimestamp(time_ms // 1000 + 1, self.zone)
        frozen = object.__new__(type(schedule))
        vars(frozen).update(vars(schedule), nowfun=lambda: frozen_time)
        remaining = frozen.remaining_estimate(frozen_time)
        return (
            _NEVER
            if remaining is None
            else 1000 * round(frozen_time.timestamp() + remaining.total_seconds())
        )

    def _find_next_cron_time(self, timestamp: float) -> int:
        cron, earliest = self.entry.schedule, _NEVER
        # Clocks jump by up to 2 hours. Within 40 years, every date falls on every weekday.
        local_time = datetime.fromtimestamp(timestamp - 7200, self.zone).replace(
            second=0, microsecond=0
        )
        for _ in range(366 * 40):
            if local_time.timestamp() > earliest + 10_800:
                return 1000 * earliest
            if not (
                local_time.month in cron.month_of_year
                and local_time.day in cron.day_of_month
                and local_time.isoweekday() % 7 in cron.day_of_week
            ):
                local_time = local_time.replace(hour=23)
            elif local_time.hour in cron.hour:
                for minute in cron.minute:
                    first, repeated = (
                        local_time.replace(minute=minute, fold=f).timestamp() for f in (0, 1)
                    )
                    if first <= timestamp < repeated and len(cron.hour) == 24:
                        first = repeated
                    earliest = min(earliest, int(first)) if first > timestamp else earliest
            local_time += timedelta(hours=1)
        raise ValueError(f"{cron} is never due")

    def select_due_time(self, now: int) -> int:
        """Return the oldest due time within `catch_up`, or else the latest one."""
        if self.is_polled:
            return self.pending or _now_ms() + 1  # not before the moment at which it was due
        span = max(self.catch_up, 1)
        while (
            due := self.next_due_after(max(self.last_run_at, now - span))
        ) > now and now - span > self.last_run_at:
            span *= 2
        while due < now - self.catch_up and due < (next_due := self.next_due_after(due)) <= now:
            due = next_due
        return due


class Scheduler(beat.Scheduler):  # type: ignore[misc]
    """Sends the due tasks while this process is the leader, and stands by otherwise."""

    max_interval = 1
    _thread: Thread | None = None
    _leader_lock: Lock | None = None

    def setup_schedule(self) -> None:
        for hook in _UNUSED_HOOKS:
            if getattr(type(self), hook) is not getattr(beat.Scheduler, hook):
                raise TypeError(
                    f"{type(self).__name__} overrides {hook}, which this scheduler never calls:"
                    " override apply_async, or the is_due of a schedule"
                )
        self.update_from_dict(self.app.conf.beat_schedule)
        self.install_default_entries(self.schedule)
        for entry in self.schedule.values():
            try:
                _BeatEntrySchedule(entry).validate_schedule()
            except Exception as error:
                reason = str(error) or f"its schedule raised {error!r}"
                raise ValueError(f"beat_schedule[{entry.name!r}] is invalid: {reason}") from None
        self._ttl = get_ttl_setting(self.app)
        self._db, self._closed = create_client(self.app).namespace("beat/"), Event()
        self._changed_keys = SimpleQueue[str]()
        self._next_poll_times: dict[str, int] = {}
        """The time of the next poll for each polled schedule."""
        self._hung_threads: list[Thread] = []
        self._held_at = 0.0

    def tick(self) -> float:
        # In a thread, SIGTERM cannot interrupt a run between recording and sending it.
        if self._thread is None or self._abandon_hung_thread():
            self._thread = Thread(target=self._campaign, daemon=True)
            self._thread.start()
        return 1

    def _abandon_hung_thread(self) -> bool:
        """Return whether to start a new thread, because this one has lost the leadership without
        noticing. It cannot be interrupted, so each further one makes the wait twice as long."""
        lock = self._leader_lock
        if lock is None or lock.held:
            self._held_at = time.monotonic()
            return False
        self._hung_threads = [thread for thread in self._hung_threads if thread.is_alive()]
        backoff = min(self._ttl << len(self._hung_threads), _MAX_BACKOFF_SECONDS)
        if time.monotonic() - self._held_at < backoff or self._closed.is_set():
            return False
        log.warning("beat: A call hangs, probably to the broker. Trying again without it")
        assert self._thread is not None
        self._hung_threads.append(self._thread)
        self._leader_lock = None
        return True

    def close(self) -> None:
        if self._thread and not self._closed.is_set():
            self._closed.set()
            self._changed_keys.put("")
            self._thread.join(10 if self._leader_lock else 0)
            self._db.close()

    def _campaign(self) -> None:
        self.app.set_current()
        # A new queue, because an abandoned thread may still take changes from its own.
        changes = self._changed_keys = SimpleQueue[str]()
        election, backoff = self._db.lead("leader", value=socket.gethostname(), ttl=self._ttl), 0.0
        while not self._closed.is_set() and current_thread() is self._thread:
            started_at = time.monotonic()
            try:
                ahead = election.contenders()
                log.info("beat: Standing by%s", f" behind {ahead}" if ahead else "")
                with (
                    election as self._leader_lock,
                    self._db.mirror(on_change=lambda change: changes.put(change.key)) as mirror,
                ):
                    log.info("beat: Leading")
                    self._run_as_leader(self._leader_lock, mirror, changes)
            except Exception as error:  # such as a broker that another machine may reach
                if current_thread() is self._thread:
                    self._leader_lock = None
                backoff = min(backoff + 0.5, 5) if time.monotonic() - started_at < 1 else 0.5
                if not self._closed.wait(backoff):
                    log.warning("beat: Not leading: %r", error)

    def _run_as_leader(self, lock: Lock, mirror: Mirror[bytes], changes: SimpleQueue[str]) -> None:
        plans: dict[str, _BeatEntrySchedule] = {}
        configured: dict[str, dict[str, Any]] = {}
        changed, compared_at = [*mirror], 0
        while lock.held and not self._closed.is_set():
            lock.heartbeat(self._ttl + 1)  # the wait below takes up to a second
            # Applications can call `add`, or change `schedule`.
            if abs(_now_ms() - compared_at) >= 1000:
                previous, compared_at = configured, _now_ms()
                configured = {name: dict(entry) for name, entry in self.schedule.copy().items()}
                names = [n for n in previous | configured if previous.get(n) != configured.get(n)]
                changed += [f"entries/{name}" for name in names]
            for name in {key.partition("/")[2] for key in changed if key.startswith(_KEY_KINDS)}:
                lock.heartbeat(self._ttl + 1)
                plans.pop(name, None)
                if plan := self._build_run_plan(name, lock, mirror):
                    plans[name] = plan
            now, changed = _now_ms(), []
            if due := [
                plan for plan in plans.values() if plan.wake_at <= now and self._is_due(plan, lock)
            ]:
                self._send_due_tasks(due, lock)
                mirror.wait(timeout=10)
            wake_at = min([now + 1000, *(plan.wake_at for plan in plans.values())])
            with suppress(Empty):
                while True:
                    seconds = 0 if changed else max(wake_at - _now_ms(), 0) / 1000
                    changed.append(changes.get(timeout=seconds))

    def _is_due(self, plan: _BeatEntrySchedule, lock: Lock) -> bool:
        if not plan.is_polled or plan.pending:
            return True
        try:
            is_due = plan.poll_schedule()
        except Exception as error:
            log.error("beat: The schedule of %r has failed: %r", plan.entry.name, error)
            is_due, plan.wake_at = False, _now_ms() + _MAX_POLL_MS
        self._next_poll_times[plan.entry.name] = plan.wake_at
        if is_due and plan.at_least_once:  # persist this, because it may be reported only once
            self._record_run(plan, plan.last_run_at, lock, pending=plan.select_due_time(_now_ms()))
            return False
        return is_due

    def _build_run_plan(
        self, name: str, lock: Lock, mirror: Mirror[bytes]
    ) -> _BeatEntrySchedule | None:
        stored, disabled, run = records = [mirror.get(f"{kind}/{name}") for kind in _KEY_KINDS]
        guards = [
            e or Key(f"{kind}/{name}").missing for kind, e in zip(_KEY_KINDS, records, strict=True)
        ]
        last, rule, pending = 0, None, 0
        with suppress(Exception):  # an invalid record is replaced
            record = run.json() if run else {}
            last, rule, pending = int(record["due"]), record["rule"], int(record.get("pending", 0))
        if not stored and name not in self.schedule:
            # The record is kept for a while, so that an old `last_run_at` does not count again.
            if run and last < _now_ms() - 30_000 * _DAY_SECONDS:
                self._db.commit(Delete(run.key), when=[lock, *guards], retry=True)
            elif run and rule != "disabled":  # if it returns, the runs in between were not missed
                value = json.dumps({"due": max(last, _now_ms()), "rule": "disabled"})
                self._db.commit(Put(run.key, value), when=[lock, *guards], retry=True)
            return None
        try:
            entry = stored and self.Entry(name, app=self.app, **_decode_entry(stored.value))
            plan = _BeatEntrySchedule(entry or self.schedule[name])
            plan.last_run_at, plan.guards = last, guards
            plan.wake_at = plan.next_due_after(last if rule == plan.rule else _now_ms())
            if plan.is_polled:
                plan.pending = pending if rule == plan.rule else 0
                plan.wake_at = 0 if plan.pending else self._next_poll_times.get(name, 0)
            has_start = entry or "last_run_at" in dict(self.app.conf.beat_schedule.get(name, ()))
            start = plan.entry.schedule.maybe_make_aware(plan.entry.last_run_at)
            since = int(start.timestamp() * 1000) if has_start else 0
        except Exception as error:
            log.error("beat: Skipping the invalid entry %r: %r", name, error)
            return None
        if last > _now_ms() + 60_000:
            log.warning("beat: The last run of %r is in the future: check the clocks", name)
        if disabled:
            log.info("beat: The entry %r is disabled", name)
            plan.rule, plan.wake_at = "disabled", _NEVER
        if rule != plan.rule:  # runs before the change were not missed
            is_new = since > last and (not run or rule not in (None, "disabled"))
            self._record_run(plan, since if is_new else max(last, _now_ms()), lock)
        return plan

    def _record_run(self, plan: _BeatEntrySchedule, due: int, lock: Lock, **extra: int) -> bool:
        """Return whether the run was recorded. Either way, the entry is planned again."""
        key, plan.wake_at = f"runs/{plan.entry.name}", _NEVER
        # The random part identifies this write, if its response is lost.
        value = json.dumps({"due": due, "rule": plan.rule, "write": uuid4().hex} | extra)
        while True:
            try:
                result = self._db.commit(
                    Put(key, value), when=[lock, *plan.guards], otherwise=Get(key), retry=True
                )
                if not result:
                    self._changed_keys.put(key)
                return bool(result) or (key in result.found and result.found[key].text == value)
            except (OutcomeUnknown, Unavailable) as error:  # this ends with LeaseLost
                log.warning("beat: Cannot record %r yet: %s", plan.entry.name, error)

    def _send_due_tasks(self, plans: list[_BeatEntrySchedule], lock: Lock) -> None:
        # A new connection shows that the broker is up before anything is recorded.
        with self.app.connection_for_write(transport_options={"confirm_publish": True}) as broker:
            broker.ensure_connection(max_retries=len(broker.alt), interval_start=0, interval_step=0)
            producer = self.Producer(broker, auto_declare=False)
            for plan in plans:
                if not lock.held or self._closed.is_set():
                    return
                lock.heartbeat(self._ttl + 1)
                due = plan.select_due_time(_now_ms())
                if due > plan.wake_at and not plan.is_polled:
                    log.warning("beat: Skipping missed runs of %r", plan.entry.name)
                if _now_ms() - due > plan.deadline:
                    self._record_run(plan, due, lock)
                elif not plan.at_least_once:
                    if self._record_run(plan, due, lock) and not self._send_task(
                        plan, due, producer
                    ):
                        return
                elif self._send_task(plan, due, producer):
                    self._record_run(plan, due, lock)
                else:
                    plan.wake_at = _now_ms() + 5000
                    return

    def _send_task(self, plan: _BeatEntrySchedule, due: int, producer: Any) -> bool:
        entry, due_text = plan.entry, datetime.fromtimestamp(due / 1000, UTC).isoformat()
        log.info("Scheduler: Sending due task %s (%s)", entry.name, entry.task)
        try:
            options = plan.options | {
                "task_id": str(uuid5(NAMESPACE_URL, f"{entry.task} {entry.name} {due_text}")),
                "headers": {**(plan.options.get("headers") or {}), "due": due_text},
                "retry": False,  # a retry could duplicate the message
            }
            self.apply_async(self.Entry(**dict(entry, options=options)), producer, advance=False)
        except Exception as error:
            log.error("beat: Cannot send %r: %s", entry.name, error)
            return False
        return True


class Once(Task):  # type: ignore[misc]
    """A base class for tasks that drop a scheduled run if any worker has already done it."""

    remember = 2 * _DAY_SECONDS
    """How long an ID is remembered, in seconds."""

    @cached_property
    def _db(self) -> Client:
        return create_client(self.app)

    def __init_subclass__(cls, **options: Any) -> None:
        # Many base classes, such as the one from Flask's documentation, override __call__ without
        # calling super(). So this wraps whichever one the task ends up with.
        super().__init_subclass__(**options)
        own_call = vars(cls).get("__call__")

        def call_once(self: Once, *args: Any, **kwargs: Any) -> Any:
            call = partial(own_call, self) if own_call else super(cls, self).__call__
            request = self.request
            if not request.get("due") or request.get("kvorum_once"):  # not scheduled, or nested
                return call(*args, **kwargs)
            request.kvorum_once = True
            return self._run_once(lambda: call(*args, **kwargs))

        cls.__call__ = call_once

    def _run_once(self, run: Callable[[], Any]) -> Any:
        key = f"done/{self.request.id}.{self.request.retries}"
        while True:
            with suppress(LeaseLost, Unavailable, OutcomeUnknown), ExitStack() as stack:
                # If a worker dies in the task, its lock expires, and the next message runs.
                stack.enter_context(self._db.lock(key, ttl=get_ttl_setting(self.app)))
                is_done, lock = self._db.get(key), stack.pop_all()
                break
            log.warning("Task %s is waiting for the store", self.request.id)
        try:
            if is_done:
                raise Ignore("repetition")
            return run()
        finally:
            with suppress(Error), lock:
                if not is_done and not isinstance(sys.exception(), SystemExit | Reject):
                    self._db.put(key, "", ttl=self.remember, retry=True)
