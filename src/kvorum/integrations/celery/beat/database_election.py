"""Puts django-celery-beat's scheduler into the election, without a change to the settings.

That scheduler writes to the database as soon as it is created, so only a leader creates it.
"""

from __future__ import annotations

import sys
from functools import wraps
from typing import Any, Final

from celery import beat
from celery.utils.imports import load_extension_class_names, qualname, symbol_by_name
from celery.utils.serialization import strtobool

from kvorum.client import Lock
from kvorum.integrations.celery.beat.scheduler import Scheduler
from kvorum.integrations.celery.beat.term import Campaign
from kvorum.integrations.celery.broker.setup import is_broker
from kvorum.integrations.celery.configuration import (
    exit_on_invalid_settings,
    get_choice,
    is_our_scheduler,
)
from kvorum.integrations.celery.store import log

_PACKAGE: Final = "django_celery_beat"
_IGNORE_SETTING: Final = "kvorum_ignore_django_celery_beat"


class DatabaseElection(Scheduler):
    """Stands by, and runs a new instance of `kind` in each term."""

    def __init__(self, kind: type, lazy: bool, **arguments: Any) -> None:
        self._kind, self._arguments = kind, arguments
        self._added_entries: dict[str, Any] = {}
        super().__init__(lazy=lazy, **arguments)

    @property
    def info(self) -> str:
        """A line of beat's banner."""
        return f"    . leader runs -> {qualname(self._kind)}"

    def setup_schedule(self) -> None:
        self._prepare_campaign()

    def update_from_dict(self, dict_: dict[str, Any]) -> None:
        """Keep the entries that a receiver of ``beat_init`` adds, until this process leads."""
        self._added_entries |= dict_

    def _serve_term(self, campaign: Campaign, lock: Lock) -> None:
        from kvorum.integrations.celery.beat.database_term import DatabaseTerm  # imports Django

        log.info("beat: Leading")
        DatabaseTerm(campaign, lock).run(self._kind, self._arguments, self._added_entries)


def install() -> None:
    """Celery has no signal between the choice of a scheduler and its creation."""
    create_original = beat.Service.get_scheduler

    @wraps(create_original)
    def get_scheduler(service: Any, lazy: bool = False, *others: Any, **options: Any) -> Any:
        with exit_on_invalid_settings():
            if kind := find_elected_class(service.app, service.scheduler_cls):
                return DatabaseElection(
                    kind,
                    lazy,
                    app=service.app,
                    schedule_filename=service.schedule_filename,
                    max_interval=service.max_interval,
                )
        return create_original(service, lazy, *others, **options)

    beat.Service.get_scheduler = get_scheduler


def find_elected_class(app: Any, scheduler: object) -> type | None:
    """Return the class of a scheduler, if it is django-celery-beat's and gets the election."""
    try:
        aliases = dict(load_extension_class_names("celery.beat_schedulers"))
        kind: type = symbol_by_name(scheduler, aliases)
        if not issubclass(kind, sys.modules[f"{_PACKAGE}.schedulers"].DatabaseScheduler):
            return None
    except Exception:  # the package is not in use, or Celery is about to report a wrong name
        return None
    choice = get_choice(app)
    uses_kvorum = choice.beat if choice else app.conf.get("kvorum_url") or is_broker(app)
    return kind if uses_kvorum and not _is_ignored(app) else None


def refuse_unused_database(app: Any, scheduler: object) -> None:
    """Raise ValueError if the periodic tasks in Django's database would silently never run."""
    registry = getattr(sys.modules.get("django.apps"), "apps", None)
    is_installed = registry and registry.ready and registry.is_installed(_PACKAGE)
    if is_installed and is_our_scheduler(scheduler) and not _is_ignored(app):
        raise ValueError(
            "django-celery-beat is in INSTALLED_APPS, but Kvorum's scheduler does not send the"
            " periodic tasks in its database. To send them, set beat_scheduler to"
            f' "{_PACKAGE}.schedulers:DatabaseScheduler" or to your subclass of it: Kvorum still'
            f" elects one beat. To leave them unsent, set {_IGNORE_SETTING} to True"
        )


def _is_ignored(app: Any) -> bool:
    value = app.conf.get(_IGNORE_SETTING) or False  # text, if it comes from an environment variable
    try:
        return bool(strtobool(str(value)))
    except TypeError:
        raise ValueError(f"{_IGNORE_SETTING} must be True or False, not {value!r}") from None
