"""The scheduler, which takes part in its application's election."""

from __future__ import annotations

import socket
import time
from queue import SimpleQueue
from threading import Event, Thread, current_thread
from typing import Any, Final

from celery import beat

from kvorum._common.backoff import Backoff
from kvorum._toolkit.lowlevel import FORMAT_KEY, LaterFormat
from kvorum.client import Lock
from kvorum.integrations.celery.beat.calendars import Calendar
from kvorum.integrations.celery.beat.records import (
    PREFIX,
    STORED_SCHEDULE,
    get_app_name,
    get_election,
)
from kvorum.integrations.celery.beat.term import Campaign, Term
from kvorum.integrations.celery.conf import get_beat_ttl
from kvorum.integrations.celery.store import create_client, log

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
            _check_entry(entry)
        self._prepare_campaign()

    def _prepare_campaign(self) -> None:
        self._ttl = get_beat_ttl(self.app)
        self._db, self._closed = create_client(self.app).namespace(PREFIX), Event()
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
        campaign = Campaign(self, self._db, self._ttl, self._closed, changes, self._next_poll_times)
        backoff = Backoff(0.5, 5)
        while not self._closed.is_set() and current_thread() is self._thread:
            started_at = time.monotonic()
            try:
                self._lead(campaign)
            except Exception as error:  # such as a broker that another machine may reach
                if current_thread() is self._thread:
                    self._leader_lock = None
                if time.monotonic() - started_at >= 1:  # it has not failed at once
                    backoff.reset()
                if not self._closed.wait(backoff.next_delay()):
                    log.warning("beat: Not leading: %r", error)

    def _lead(self, campaign: Campaign) -> None:
        """Wait for the leadership, and serve one term."""
        if self._db.get(FORMAT_KEY):
            raise LaterFormat.of(STORED_SCHEDULE)
        name = get_election(get_app_name(self.app))
        election = self._db.lead(name, value=socket.gethostname(), ttl=self._ttl)
        ahead = election.contenders()
        log.info("beat: Standing by%s", f" behind {ahead}" if ahead else "")
        with election as lock:
            self._leader_lock = lock
            self._serve_term(campaign, lock)

    def _serve_term(self, campaign: Campaign, lock: Lock) -> None:
        with self._db.mirror(on_change=lambda one: campaign.changes.put(one.key)) as mirror:
            log.info("beat: Leading")
            Term(campaign, lock, mirror).run()


def _check_entry(entry: Any) -> None:
    try:
        Calendar(entry).validate_schedule()
    except Exception as error:
        reason = str(error) or f"its schedule raised {error!r}"
        raise ValueError(f"beat_schedule[{entry.name!r}] is invalid: {reason}") from None
