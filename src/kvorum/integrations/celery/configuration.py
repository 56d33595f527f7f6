"""Makes Kvorum an application's broker, result backend and scheduler."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import celery
from celery import Celery
from celery.exceptions import ImproperlyConfigured
from celery.utils.imports import symbol_by_name
from kombu import Connection

from kvorum.integrations.celery.beat.scheduler import Scheduler
from kvorum.integrations.celery.broker.late_acks import default_to_late_acks
from kvorum.integrations.celery.broker.setup import check_connections
from kvorum.integrations.celery.broker.transport import Transport
from kvorum.integrations.celery.conf import is_set, override
from kvorum.integrations.celery.store_names import BROKER_URLS, Choice, choose_store
from kvorum.integrations.celery.store_url import StoreUrl
from kvorum.integrations.stores import (
    UNNAMED,
    Store,
    hide_password,
    is_kvorum_url,
    resolve_store,
)

_MIN_CELERY_VERSION: Final = (5, 5)
_SCHEDULER: Final = "kvorum.integrations.celery:Scheduler"


def configure(
    app: Celery,
    store: Store = None,
    *,
    broker: bool = True,
    results: bool = True,
    beat: bool = True,
) -> None:
    """Make Kvorum the application's broker, result backend and scheduler.

    `store` is a directory for `kvorum.embed.local`, a cluster's URL, or a client, such as that of
    `kvorum.embed.join`. By default, the settings or the environment name it. Nothing is opened
    until it is needed. Set `broker`, `results` or `beat` to False to keep another one.

    Raises ImproperlyConfigured for a version of Celery that is too old, and TypeError or ValueError
    for an invalid `store`. If other settings conflict with these, the program exits with a message
    when Celery reads them.
    """
    check_celery_version()
    app.kvorum_choice = Choice(resolve_store(store), broker, results, beat)

    def apply(**_: object) -> None:
        with exit_on_invalid_settings():
            apply_choice(app, app.kvorum_choice)

    # Reading a setting now would load Django's settings too early, or before `config_from_object`.
    app.on_after_configure.connect(apply, weak=False)
    if app.configured:
        apply()


def check_celery_version() -> None:
    if celery.VERSION < _MIN_CELERY_VERSION:
        raise ImproperlyConfigured(f"Kvorum needs Celery 5.5 or later, not {celery.__version__}")


def get_choice(app: Celery) -> Choice | None:
    """Return None for an application that has only settings."""
    return getattr(app, "kvorum_choice", None)


@contextmanager
def exit_on_invalid_settings() -> Iterator[None]:
    """Celery only logs the exceptions of a signal's receivers, and continues."""
    try:
        yield
    except (ImproperlyConfigured, TypeError, ValueError) as error:
        raise SystemExit(str(error)) from None


def apply_choice(app: Celery, choice: Choice) -> None:
    """Write the settings. Raises ValueError if those that exist conflict with the choice."""
    conf = app.conf
    _refuse_other_parts(app, choice)
    store = choose_store(app, choice)
    url = store if is_kvorum_url(store) else StoreUrl.describe(store)
    if store != UNNAMED:
        override(conf, "kvorum_url", StoreUrl.describe(store))
    if choice.results:
        override(conf, "result_backend", url)
    if choice.beat and not is_set(conf, "beat_scheduler"):
        override(conf, "beat_scheduler", _SCHEDULER)
    if choice.broker:
        for name in BROKER_URLS:
            if name == "broker_url" or is_set(conf, name):
                override(conf, name, url)
        default_to_late_acks(app)
        check_connections(app)


def _refuse_other_parts(app: Celery, choice: Choice) -> None:
    conf = app.conf
    if choice.broker:
        for name in BROKER_URLS:
            if (url := getattr(conf, name)) and not is_kvorum_url(url):
                raise ValueError(describe_conflict(name, url, "broker"))
        if (transport := conf.broker_transport) and not _is_our_transport(transport):
            raise ValueError(describe_conflict("broker_transport", transport, "broker"))
    backend = app.backend_cls or conf.result_backend
    if choice.results and backend and not is_kvorum_url(backend):
        raise ValueError(describe_conflict("result_backend", backend, "results"))


def describe_conflict(name: str, value: object, part: str) -> str:
    return (
        f"configure() selects Kvorum, but {name} is set to {hide_password(str(value))}. To use"
        f" Kvorum, remove {name} and CELERY_{name.upper()} from the settings, the environment and"
        f" the command line. To keep the setting, pass {part}=False to configure()"
    )


def _is_our_transport(transport: object) -> bool:
    return issubclass(Connection(UNNAMED, transport=transport).get_transport_cls(), Transport)


def is_our_scheduler(scheduler: object) -> bool:
    """Return whether a class, or the name of one, is Kvorum's scheduler or a subclass of it."""
    try:
        return issubclass(symbol_by_name(scheduler, {"kvorum": _SCHEDULER}), Scheduler)
    except Exception:  # another package's alias, or a wrong name, which Celery reports
        return False
