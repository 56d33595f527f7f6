"""Sends the runs that are due, and records them.

If the broker is the same store, one transaction does both. With another broker, a leader can fail
between the two steps, so each entry chooses their order.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from functools import cached_property
from typing import Any, Final
from uuid import NAMESPACE_URL, uuid5

from kvorum.client import InvalidRequest, QuotaExceeded
from kvorum.integrations.celery.beat.calendars import Calendar, now_ms
from kvorum.integrations.celery.beat.recorder import Plan, Recorder
from kvorum.integrations.celery.broker.transport import Transport
from kvorum.integrations.celery.store import log

_RETRY_MS: Final = 5000


def build_options(plan: Plan, due: int) -> dict[str, Any]:
    """Return the options of a run's message. Its ID is the same, whichever machine sends it, but
    differs from that of another application's entry with the same name."""
    entry, options = plan.calendar.entry, plan.calendar.celery_options
    name = plan.key.removeprefix("runs/")  # all releases must derive the same ID
    due_text = datetime.fromtimestamp(due / 1000, UTC).isoformat()
    return options | {
        "task_id": str(uuid5(NAMESPACE_URL, f"{entry.task} {name} {due_text}")),
        "headers": {**(options.get("headers") or {}), "due": due_text},
        "retry": False,  # a retry could duplicate the message
    }


class Dispatcher:
    def __init__(self, scheduler: Any, recorder: Recorder) -> None:
        self._scheduler, self._recorder = scheduler, recorder

    def remembers_polls(self, calendar: Calendar) -> bool:
        """Return whether to record that a polled schedule is due, which it may say only once."""
        return calendar.at_least_once or self.is_transactional

    @cached_property
    def is_transactional(self) -> bool:
        """Whether the broker is the store that has the records."""
        with self._scheduler.app.connection_for_write() as broker:
            if not issubclass(broker.get_transport_cls(), Transport):
                return False
            return self._recorder.is_same_store(broker.transport.db)

    @contextmanager
    def connect(self) -> Iterator[Any]:
        """Provide a producer. A new connection shows that the broker is up before anything is
        recorded."""
        app = self._scheduler.app
        with app.connection_for_write(transport_options={"confirm_publish": True}) as broker:
            broker.ensure_connection(max_retries=len(broker.alt), interval_start=0, interval_step=0)
            yield self._scheduler.Producer(broker, auto_declare=False)

    def dispatch(self, plan: Plan, producer: Any) -> bool:
        """Handle an entry's next run. Return False if sending has failed, and so the connection
        may be broken."""
        calendar = plan.calendar
        due = calendar.select_due_time(now_ms())
        if due > calendar.wake_at and not calendar.is_polled:
            log.warning("beat: Skipping missed runs of %r", plan.name)
        if calendar.is_too_late(due, now_ms()):
            self._recorder.record(plan, due)
            return True
        if self.is_transactional:
            return self._send_with_record(plan, due, producer)
        if calendar.at_least_once:
            return self._send_then_record(plan, due, producer)
        return self._record_then_send(plan, due, producer)

    def _send_with_record(self, plan: Plan, due: int, producer: Any) -> bool:
        channel = producer.channel
        with channel.collect_messages() as messages:
            # An override of `apply_async` can still raise after it has sent its message.
            is_ready = self._send(plan, due, producer) or bool(messages)
        if is_ready:
            try:
                self._recorder.record_with_messages(plan, due, channel, messages)
                return True
            except (InvalidRequest, QuotaExceeded) as error:
                log.error("beat: Cannot send %r: %s", plan.name, error)
        plan.calendar.wake_at = now_ms() + _RETRY_MS
        return False

    def _record_then_send(self, plan: Plan, due: int, producer: Any) -> bool:
        return not self._recorder.record(plan, due) or self._send(plan, due, producer)

    def _send_then_record(self, plan: Plan, due: int, producer: Any) -> bool:
        if not self._send(plan, due, producer):
            plan.calendar.wake_at = now_ms() + _RETRY_MS
            return False
        self._recorder.record(plan, due)
        return True

    def _send(self, plan: Plan, due: int, producer: Any) -> bool:
        scheduler, entry = self._scheduler, plan.calendar.entry
        log.info("Scheduler: Sending due task %s (%s)", entry.name, entry.task)
        try:
            run = scheduler.Entry(**dict(entry, options=build_options(plan, due)))
            scheduler.apply_async(run, producer, advance=False)
        except Exception as error:
            log.error("beat: Cannot send %r: %s", entry.name, error)
            return False
        return True
