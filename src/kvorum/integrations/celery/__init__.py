"""Kvorum as Celery's broker, result backend and scheduler. See docs/integrations/celery.md."""

from kvorum.integrations.celery import reports, startup, store_changes
from kvorum.integrations.celery.beat.entries import Entries
from kvorum.integrations.celery.beat.once import Once
from kvorum.integrations.celery.beat.scheduler import Scheduler
from kvorum.integrations.celery.broker.setup import register_transport
from kvorum.integrations.celery.broker.transport import Transport
from kvorum.integrations.celery.configuration import configure
from kvorum.integrations.celery.loader import Loader
from kvorum.integrations.celery.task_queue import TaskQueue

__all__ = ["Entries", "Loader", "Once", "Scheduler", "TaskQueue", "Transport", "configure"]

# With settings alone, Celery's import of this package is the only call that Kvorum gets.
register_transport()
reports.hide_passwords()
startup.connect_signals()
store_changes.guard_sending()
