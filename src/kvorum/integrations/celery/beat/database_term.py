"""What a beat with django-celery-beat's scheduler does while it is the leader.

The project's scheduler still decides what is due, and sends it, so that its overrides apply.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from math import inf
from time import monotonic
from typing import Any, Final

from django.db import connections

from kvorum.client import InvalidRequest, LeaseLost, Lock, QuotaExceeded
from kvorum.integrations.celery.beat.database_runs import DatabaseRuns
from kvorum.integrations.celery.beat.dispatch import Dispatcher
from kvorum.integrations.celery.beat.recorder import Recorder
from kvorum.integrations.celery.beat.records import get_app_name
from kvorum.integrations.celery.beat.term import Campaign
from kvorum.integrations.celery.store import log

_MAX_WAIT_SECONDS: Final = 1.0
_RETRY_SECONDS: Final = 5.0
_DISABLE_SECONDS: Final = 1.0
"""How soon a one-off task is disabled after its run. That reads all rows, so tasks share it."""


class DatabaseTerm:
    def __init__(self, campaign: Campaign, lock: Lock) -> None:
        self._campaign, self._lock = campaign, lock
        recorder = Recorder(campaign.db, lock, on_conflict=campaign.changes.put)
        self._dispatcher = Dispatcher(campaign.scheduler, recorder)
        self._runs = DatabaseRuns(campaign.db, recorder, get_app_name(campaign.scheduler.app))
        self._has_ended = self._is_sending = self._has_send_failed = False
        self._broker = ExitStack()
        self._producer: Any = None
        self._withheld: set[str] = set()
        """The entries that the scheduler must not see until it reads their rows again."""
        self._reload_at = inf

    def run(self, kind: type, arguments: dict[str, Any], added_entries: dict[str, Any]) -> None:
        """Send the due tasks until the leadership is lost or beat is closed."""
        with ExitStack() as stack:
            stack.callback(connections.close_all)
            for connection in connections.all():  # only those of this thread
                # `execute_wrapper` would remove the last one, which may be a tracer's by then.
                connection.execute_wrappers.append(self._guard_statement)
                stack.callback(connection.execute_wrappers.remove, self._guard_statement)
            stack.enter_context(self._broker)
            elected = type(kind.__name__, (_Hooks, kind), {"kvorum_term": self})
            scheduler = elected(lazy=False, **arguments)
            scheduler._finalize.cancel()  # it would keep the scheduler until the process exits
            stack.callback(_close, scheduler)
            with self._end_on_error():
                if added_entries:
                    scheduler.update_from_dict(added_entries)
                self._tick_until_end(scheduler)

    def _tick_until_end(self, scheduler: Any) -> None:
        wake_at, closed = 0.0, self._campaign.closed
        while self.report_progress() and not closed.is_set():
            seconds = min(wake_at, self._reload_at) - monotonic()
            if seconds > 0:
                self._disconnect()
                closed.wait(min(seconds, _MAX_WAIT_SECONDS))
                continue
            wake_at = (scheduler.tick() or 0) + monotonic()
            if scheduler.should_sync():
                scheduler._do_sync()

    # --- a beat that does not lead saves nothing ------------------------------------------------

    def report_progress(self) -> bool:
        """Return whether this beat still leads. A leader that stops calling this loses its
        lease."""
        if self._has_ended or not self._lock.held:
            return False
        self._lock.heartbeat(self._campaign.ttl + _MAX_WAIT_SECONDS)
        return True

    def _require_leadership(self) -> None:
        if not self.report_progress():
            raise LeaseLost("this beat no longer leads")

    def _guard_statement(self, execute: Callable[..., Any], *arguments: Any) -> Any:
        self._require_leadership()
        return execute(*arguments)

    @contextmanager
    def _end_on_error(self) -> Iterator[None]:
        """After an error, the scheduler may have counted a run that was never sent."""
        try:
            yield
        except BaseException:
            self._has_ended = True
            raise

    # --- reading the rows -----------------------------------------------------------------------

    def catch_up(self, entries: dict[str, Any]) -> None:
        for name, entry in list(entries.items()):
            if name not in self._withheld and not self._runs.catch_up(entry):
                self._withhold(name, _RETRY_SECONDS)
            if name in self._withheld:
                del entries[name]

    def _withhold(self, name: str, seconds: float) -> None:
        self._withheld.add(name)
        self._reload_at = min(self._reload_at, monotonic() + seconds)

    def release_withheld(self) -> bool:
        """Return whether it is time to read the rows again."""
        if monotonic() < self._reload_at:
            return False
        self._withheld.clear()
        self._reload_at = inf
        return True

    # --- sending --------------------------------------------------------------------------------

    def get_producer(self) -> Any:
        if self._producer is None:
            self._producer = self._broker.enter_context(self._dispatcher.connect())
        return self._producer

    def _disconnect(self) -> None:
        self._producer = None
        self._broker.close()

    @contextmanager
    def record_run(self, entry: Any) -> Iterator[None]:
        """Record the run that the block sends. A block inside it belongs to the same run."""
        if self._is_sending:
            try:
                yield
            except Exception:  # Celery's `apply_entry` only logs it
                self._has_send_failed = True
                raise
            return
        self._require_leadership()
        entry.options["retry"] = False  # a retry could duplicate the message
        self._is_sending, self._has_send_failed = True, False
        with self._end_on_error():
            is_transactional = self._dispatcher.is_transactional
            yield from (self._send_with_record if is_transactional else self._record_first)(entry)
        self._is_sending = False
        if self._has_send_failed:
            self._disconnect()

    def _send_with_record(self, entry: Any) -> Iterator[None]:
        channel = self.get_producer().channel
        with channel.collect_messages() as messages:
            yield
        # An override of `apply_async` can still raise after it has sent its message.
        if messages or not self._has_send_failed:
            try:
                self._runs.record(entry, (channel, messages))
            except (InvalidRequest, QuotaExceeded) as error:
                log.error("beat: Cannot send %r: %s", entry.name, error)
            else:
                self._save(entry)
                return
        self._withhold(entry.name, _RETRY_SECONDS)  # its row is still due

    def _record_first(self, entry: Any) -> Iterator[None]:
        self.get_producer()  # shows that the broker is up
        self._runs.record(entry)
        yield
        self._save(entry)

    def _save(self, entry: Any) -> None:
        self._runs.save(entry)
        if entry.model.one_off:
            # The scheduler disables it by saving all columns, so it needs a fresh copy of the row.
            self._withhold(entry.name, _DISABLE_SECONDS)


def _close(scheduler: Any) -> None:
    with suppress(LeaseLost):
        scheduler.close()


class _Hooks:
    """Comes before the project's scheduler in the class that a term runs."""

    kvorum_term: DatabaseTerm
    _dirty: set[str]
    _last_timestamp: object

    @property
    def _base(self) -> Any:
        return super()

    @property
    def schedule(self) -> dict[str, Any]:
        entries: dict[str, Any] = self._base.schedule
        self.kvorum_term.catch_up(entries)
        return entries

    def schedule_changed(self) -> bool:
        # The base misses a change just after its first read, or from a machine whose clock is late.
        previous = self._last_timestamp
        has_changed = self._base.schedule_changed() or self._last_timestamp != previous
        return self.kvorum_term.release_withheld() or has_changed

    @property
    def producer(self) -> Any:
        return self.kvorum_term.get_producer()

    def apply_entry(self, entry: Any, producer: Any = None) -> Any:
        self._dirty.discard(entry.name)  # or `sync` would save the run before it is recorded
        with self.kvorum_term.record_run(entry):
            return self._base.apply_entry(entry, producer=producer)

    def apply_async(
        self, entry: Any, producer: Any = None, advance: bool = True, **options: Any
    ) -> Any:
        entry = self._base.reserve(entry) if advance else entry
        self._dirty.discard(entry.name)
        with self.kvorum_term.record_run(entry):
            return self._base.apply_async(entry, producer=producer, advance=False, **options)

    def sync(self) -> None:
        if self.kvorum_term.report_progress():
            self._base.sync()
