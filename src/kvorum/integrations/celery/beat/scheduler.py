"""The scheduler, which elects a leader and sends the due tasks."""

from __future__ import annotations

import json
import socket
import time
from contextlib import suppress
from datetime import UTC, datetime
from queue import Empty, SimpleQueue
from threading import Event, Thread, current_thread
from typing import Any, Final
from uuid import NAMESPACE_URL, uuid4, uuid5

from celery import beat

from kvorum.client import Delete, Get, Key, Lock, Mirror, Put
from kvorum.client.errors import OutcomeUnknown, Unavailable
from kvorum.integrations.celery.beat.calendars import (
    DAY_SECONDS,
    MAX_POLL_MS,
    NEVER,
    Calendar,
    now_ms,
)
from kvorum.integrations.celery.beat.entries import KEY_KINDS, decode_entry
from kvorum.integrations.celery.store import create_client, get_beat_ttl, log

_MAX_BACKOFF_SECONDS: Final = 600
_UNUSED_HOOKS: Final = ("apply_entry", "is_due", "populate_heap", "reserve")
"""Methods of Celery's scheduler that this one never calls."""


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
                Calendar(entry).validate_schedule()
            except Exception as error:
                reason = str(error) or f"its schedule raised {error!r}"
                raise ValueError(f"beat_schedule[{entry.name!r}] is invalid: {reason}") from None
        self._ttl = get_beat_ttl(self.app)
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
        plans: dict[str, Calendar] = {}
        configured: dict[str, dict[str, Any]] = {}
        changed, compared_at = [*mirror], 0
        while lock.held and not self._closed.is_set():
            lock.heartbeat(self._ttl + 1)  # the wait below takes up to a second
            # Applications can call `add`, or change `schedule`.
            if abs(now_ms() - compared_at) >= 1000:
                previous, compared_at = configured, now_ms()
                configured = {name: dict(entry) for name, entry in self.schedule.copy().items()}
                names = [n for n in previous | configured if previous.get(n) != configured.get(n)]
                changed += [f"entries/{name}" for name in names]
            for name in {key.partition("/")[2] for key in changed if key.startswith(KEY_KINDS)}:
                lock.heartbeat(self._ttl + 1)
                plans.pop(name, None)
                if plan := self._build_run_plan(name, lock, mirror):
                    plans[name] = plan
            now, changed = now_ms(), []
            if due := [
                plan for plan in plans.values() if plan.wake_at <= now and self._is_due(plan, lock)
            ]:
                self._send_due_tasks(due, lock)
                mirror.wait(timeout=10)
            wake_at = min([now + 1000, *(plan.wake_at for plan in plans.values())])
            with suppress(Empty):
                while True:
                    seconds = 0 if changed else max(wake_at - now_ms(), 0) / 1000
                    changed.append(changes.get(timeout=seconds))

    def _is_due(self, plan: Calendar, lock: Lock) -> bool:
        if not plan.is_polled or plan.pending:
            return True
        try:
            is_due = plan.poll_schedule()
        except Exception as error:
            log.error("beat: The schedule of %r has failed: %r", plan.entry.name, error)
            is_due, plan.wake_at = False, now_ms() + MAX_POLL_MS
        self._next_poll_times[plan.entry.name] = plan.wake_at
        if is_due and plan.at_least_once:  # persist this, because it may be reported only once
            self._record_run(plan, plan.last_run_at, lock, pending=plan.select_due_time(now_ms()))
            return False
        return is_due

    def _build_run_plan(self, name: str, lock: Lock, mirror: Mirror[bytes]) -> Calendar | None:
        stored, disabled, run = records = [mirror.get(f"{kind}/{name}") for kind in KEY_KINDS]
        guards = [
            e or Key(f"{kind}/{name}").missing for kind, e in zip(KEY_KINDS, records, strict=True)
        ]
        last, rule, pending = 0, None, 0
        with suppress(Exception):  # an invalid record is replaced
            record = run.json() if run else {}
            last, rule, pending = int(record["due"]), record["rule"], int(record.get("pending", 0))
        if not stored and name not in self.schedule:
            # The record is kept for a while, so that an old `last_run_at` does not count again.
            if run and last < now_ms() - 30_000 * DAY_SECONDS:
                self._db.commit(Delete(run.key), when=[lock, *guards], retry=True)
            elif run and rule != "disabled":  # if it returns, the runs in between were not missed
                value = json.dumps({"due": max(last, now_ms()), "rule": "disabled"})
                self._db.commit(Put(run.key, value), when=[lock, *guards], retry=True)
            return None
        try:
            entry = stored and self.Entry(name, app=self.app, **decode_entry(stored.value))
            plan = Calendar(entry or self.schedule[name])
            plan.last_run_at, plan.guards = last, guards
            plan.wake_at = plan.next_due_after(last if rule == plan.rule else now_ms())
            if plan.is_polled:
                plan.pending = pending if rule == plan.rule else 0
                plan.wake_at = 0 if plan.pending else self._next_poll_times.get(name, 0)
            has_start = entry or "last_run_at" in dict(self.app.conf.beat_schedule.get(name, ()))
            start = plan.entry.schedule.maybe_make_aware(plan.entry.last_run_at)
            since = int(start.timestamp() * 1000) if has_start else 0
        except Exception as error:
            log.error("beat: Skipping the invalid entry %r: %r", name, error)
            return None
        if last > now_ms() + 60_000:
            log.warning("beat: The last run of %r is in the future: check the clocks", name)
        if disabled:
            log.info("beat: The entry %r is disabled", name)
            plan.rule, plan.wake_at = "disabled", NEVER
        if rule != plan.rule:  # runs before the change were not missed
            is_new = since > last and (not run or rule not in (None, "disabled"))
            self._record_run(plan, since if is_new else max(last, now_ms()), lock)
        return plan

    def _record_run(self, plan: Calendar, due: int, lock: Lock, **extra: int) -> bool:
        """Return whether the run was recorded. Either way, the entry is planned again."""
        key, plan.wake_at = f"runs/{plan.entry.name}", NEVER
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

    def _send_due_tasks(self, plans: list[Calendar], lock: Lock) -> None:
        # A new connection shows that the broker is up before anything is recorded.
        with self.app.connection_for_write(transport_options={"confirm_publish": True}) as broker:
            broker.ensure_connection(max_retries=len(broker.alt), interval_start=0, interval_step=0)
            producer = self.Producer(broker, auto_declare=False)
            for plan in plans:
                if not lock.held or self._closed.is_set():
                    return
                lock.heartbeat(self._ttl + 1)
                due = plan.select_due_time(now_ms())
                if due > plan.wake_at and not plan.is_polled:
                    log.warning("beat: Skipping missed runs of %r", plan.entry.name)
                if plan.is_too_late(due, now_ms()):
                    self._record_run(plan, due, lock)
                elif not plan.at_least_once:
                    if self._record_run(plan, due, lock) and not self._send_task(
                        plan, due, producer
                    ):
                        return
                elif self._send_task(plan, due, producer):
                    self._record_run(plan, due, lock)
                else:
                    plan.wake_at = now_ms() + 5000
                    return

    def _send_task(self, plan: Calendar, due: int, producer: Any) -> bool:
        entry, due_text = plan.entry, datetime.fromtimestamp(due / 1000, UTC).isoformat()
        log.info("Scheduler: Sending due task %s (%s)", entry.name, entry.task)
        try:
            options = plan.celery_options | {
                "task_id": str(uuid5(NAMESPACE_URL, f"{entry.task} {entry.name} {due_text}")),
                "headers": {**(plan.celery_options.get("headers") or {}), "due": due_text},
                "retry": False,  # a retry could duplicate the message
            }
            self.apply_async(self.Entry(**dict(entry, options=options)), producer, advance=False)
        except Exception as error:
            log.error("beat: Cannot send %r: %s", entry.name, error)
            return False
        return True
