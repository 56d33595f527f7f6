"""Kvorum as Celery's result backend. See docs/integrations/celery.md."""

from kvorum.integrations.celery.backend.results import Backend

__all__ = ["Backend"]
