"""Kvorum as Celery's broker, result backend and scheduler. See docs/integrations/celery.md."""

from kvorum.integrations.celery.beat.entries import Entries
from kvorum.integrations.celery.beat.once import Once
from kvorum.integrations.celery.beat.scheduler import Scheduler
from kvorum.integrations.celery.configuration import configure

__all__ = ["Entries", "Once", "Scheduler", "configure"]
