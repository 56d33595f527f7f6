"""Refuses to send a task to another store than the one that the settings name by then.

Celery keeps an application's connections and its backend, whatever happens to the settings. So a
test suite that names its own store too late would send its tasks to the real one.
"""

from __future__ import annotations

from functools import wraps
from typing import Any, Final

from celery import Celery
from celery.app.backends import by_url
from celery.exceptions import ImproperlyConfigured

from kvorum.integrations.celery.conf import take_snapshot
from kvorum.integrations.celery.store_names import (
    check_agreement,
    find_store,
    find_store_of_unnamed_broker,
    identify,
    list_apps_with_broker,
    pin_store,
)
from kvorum.integrations.stores import UNNAMED, is_kvorum_url

_SETTINGS: Final = ("kvorum_url", "broker_url", "broker_write_url", "result_backend")


def guard_sending() -> None:
    """Wrap the method that sends all tasks. Celery's signal for that does not name the application,
    and cannot refuse a task."""
    send_task = Celery.send_task

    @wraps(send_task)
    def check_and_send(self: Celery, *arguments: Any, **options: Any) -> Any:
        names = take_snapshot(self, _SETTINGS)
        if vars(self).setdefault("kvorum_checked_names", None) != names:
            _check_stores(self)
            self.kvorum_checked_names = names
        return send_task(self, *arguments, **options)

    Celery.send_task = check_and_send


def check_first_senders(url: str) -> None:
    """With settings alone, Celery may import Kvorum in the middle of sending its first task."""
    for app in list_apps_with_broker(url):
        if not hasattr(app, "kvorum_checked_names"):
            check_agreement(app)


def record_unnamed_backend(app: Celery) -> None:
    """Remember the store that the backend ``kvorum://`` has stood for."""
    pin_store(app)
    vars(app).setdefault("kvorum_backend_store", find_store(app))


def _check_stores(app: Celery) -> None:
    """Raise ImproperlyConfigured unless the broker and the backend are those in the settings."""
    check_agreement(app)
    broker = app.conf.broker_write_url
    if (pool := app.amqp._producer_pool) is not None:
        _check_same("broker_url", pool.connections.connection.hostname, broker)
    if is_kvorum_url(broker) and identify(broker) == UNNAMED:
        find_store_of_unnamed_broker()
    name = app.backend_cls or app.conf.result_backend
    # `by_url` imports the backend, which Celery itself may never do.
    backend = by_url(name, app.loader)[1] if "kvorum" in str(name) else None
    _check_same("result_backend", getattr(app.backend, "url", None), backend)
    store = getattr(app, "kvorum_backend_store", None)
    if store is not None and identify(store) != identify(find_store(app)):
        raise _explain_change("kvorum_url")


def _check_same(name: str, used: object, named: object) -> None:
    """What Celery does with other brokers and backends is not Kvorum's concern."""
    first, second = (identify(url) if is_kvorum_url(url) else None for url in (used, named))
    if first != second:
        raise _explain_change(name)


def _explain_change(name: str) -> ImproperlyConfigured:
    return ImproperlyConfigured(
        f"{name} has changed, but the application already uses its earlier value. Set it before"
        " the application is first used, or create a new application"
    )
