"""What a beat does while it is the leader."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from queue import Empty, SimpleQueue
from threading import Event
from typing import Any, Final, NamedTuple

from kvorum._toolkit.lowlevel import FORMAT_KEY, LaterFormat
from kvorum.client import Client, Lock, Mirror
from kvorum.integrations.celery.beat.calendars import MAX_POLL_MS, NEVER, now_ms
from kvorum.integrations.celery.beat.dispatch import Dispatcher
from kvorum.integrations.celery.beat.ownership import Peers
from kvorum.integrations.celery.beat.planning import Planner
from kvorum.integrations.celery.beat.recorder import Plan, Recorder
from kvorum.integrations.celery.beat.records import (
    ELECTIONS,
    STORED_SCHEDULE,
    find_running_apps,
    get_entry_name,
)
from kvorum.integrations.celery.store import log

_MAX_WAIT_MS: Final = 1000
"""Also how often the configured entries are compared, because nothing reports their changes."""
_MIRROR_WAIT_SECONDS: Final = 10


class Campaign(NamedTuple):
    """What all terms of one thread share."""

    scheduler: Any
    db: Client
    ttl: int
    closed: Event
    changes: SimpleQueue[str]
    """The keys that have changed."""
    next_poll_times: dict[str, int]


class Term:
    def __init__(self, campaign: Campaign, lock: Lock, mirror: Mirror[bytes]) -> None:
        self._campaign, self._lock, self._mirror = campaign, lock, mirror
        self._recorder = Recorder(campaign.db, lock, on_conflict=campaign.changes.put)
        self._planner = Planner(campaign.scheduler, mirror, self._recorder)
        self._dispatcher = Dispatcher(campaign.scheduler, self._recorder)
        self._plans: dict[str, Plan] = {}
        self._peers = Peers()
        self._configured: dict[str, dict[str, Any]] = {}
        self._compared_at = 0

    def run(self) -> None:
        """Send the due tasks until the leadership is lost or the scheduler is closed."""
        changed_keys = list(self._mirror)
        while self._report_progress():
            if FORMAT_KEY in self._mirror:
                raise LaterFormat.of(STORED_SCHEDULE)
            self._plan(self._find_affected_entries(changed_keys) | self._compare_configuration())
            now = now_ms()
            if due := [plan for plan in self._plans.values() if self._is_due(plan, now)]:
                self._dispatch(due)
                self._mirror.wait(timeout=_MIRROR_WAIT_SECONDS)
            wake_at = min((plan.calendar.wake_at for plan in self._plans.values()), default=NEVER)
            changed_keys = self._wait_for_changes(min(wake_at, now + _MAX_WAIT_MS))

    def _report_progress(self) -> bool:
        """Return whether to continue. A leader that stops calling this loses its lease."""
        if not self._lock.held or self._campaign.closed.is_set():
            return False
        self._lock.heartbeat(self._campaign.ttl + _MAX_WAIT_MS / 1000)
        return True

    def _wait_for_changes(self, until: int) -> list[str]:
        changes, keys = self._campaign.changes, []
        with suppress(Empty):
            keys.append(changes.get(timeout=max(until - now_ms(), 0) / 1000))
            while True:
                keys.append(changes.get_nowait())
        return keys

    def _find_affected_entries(self, changed_keys: list[str]) -> set[str]:
        if any(key.startswith(ELECTIONS) for key in changed_keys):
            all_keys = list(self._mirror)
            if (peers := find_running_apps(all_keys)) != self._peers:
                self._peers = peers
                return _get_entry_names(all_keys + changed_keys) | self._configured.keys()
        return _get_entry_names(changed_keys)

    def _compare_configuration(self) -> set[str]:
        """Return the names of changed entries. Applications can call ``add``, or change
        ``schedule``."""
        if abs(now_ms() - self._compared_at) < _MAX_WAIT_MS:
            return set()
        old, schedule = self._configured, self._campaign.scheduler.schedule.copy()
        new = {name: dict(entry) for name, entry in schedule.items()}
        self._configured, self._compared_at = new, now_ms()
        return {name for name in old | new if old.get(name) != new.get(name)}

    def _plan(self, names: set[str]) -> None:
        for name in names:
            if not self._report_progress():
                return
            self._plans.pop(name, None)
            if plan := self._planner.plan(name, self._peers):
                self._plans[name] = plan
                calendar = plan.calendar
                if calendar.is_polled and not calendar.pending:
                    next_poll = self._campaign.next_poll_times.get(name, 0)
                    calendar.wake_at = max(calendar.wake_at, next_poll)

    def _is_due(self, plan: Plan, now: int) -> bool:
        calendar = plan.calendar
        if calendar.wake_at > now:
            return False
        if not calendar.is_polled or calendar.pending:
            return True
        is_due = self._poll(plan)
        if is_due and self._dispatcher.remembers_polls(calendar):
            pending = calendar.select_due_time(now_ms())
            self._recorder.record(plan, calendar.last_run_at, pending=pending)
            return False  # until it is planned again
        return is_due

    def _poll(self, plan: Plan) -> bool:
        calendar = plan.calendar
        try:
            is_due = calendar.poll_schedule()
        except Exception as error:
            log.error("beat: The schedule of %r has failed: %r", plan.name, error)
            is_due, calendar.wake_at = False, now_ms() + MAX_POLL_MS
        self._campaign.next_poll_times[plan.name] = calendar.wake_at
        return is_due

    def _dispatch(self, plans: list[Plan]) -> None:
        with self._dispatcher.connect() as producer:
            for plan in plans:
                if not self._report_progress() or not self._dispatcher.dispatch(plan, producer):
                    return


def _get_entry_names(keys: Iterable[str]) -> set[str]:
    return {name for name in map(get_entry_name, keys) if name is not None}
