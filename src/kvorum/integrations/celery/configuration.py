"""Makes Kvorum an application's broker, result backend and scheduler."""

from __future__ import annotations

import os
from typing import Any, Final

import celery
from celery import Celery
from celery.exceptions import ImproperlyConfigured

from kvorum.client import AsyncClient, Client

_MIN_CELERY_VERSION: Final = (5, 5)


def configure(
    app: Celery,
    store: str | os.PathLike[str] | Client[Any] | AsyncClient[Any] | None = None,
    *,
    broker: bool = True,
    results: bool = True,
    beat: bool = True,
) -> None:
    """Make Kvorum the application's broker, result backend and scheduler.

    `store` is a directory for `kvorum.embed.local`, a cluster's URL, or a client, such as that of
    `kvorum.embed.join`. By default, it is the setting ``kvorum_url``. Nothing is opened until it is
    needed. Set `broker`, `results` or `beat` to False to keep another one.

    Raises ImproperlyConfigured for a version of Celery that is too old. The program exits with a
    message if other settings override these, and a worker if they cannot work.
    """
    if celery.VERSION < _MIN_CELERY_VERSION:
        raise ImproperlyConfigured(f"Kvorum needs Celery 5.5 or later, not {celery.__version__}")
    if store is not None:
        app.conf.kvorum_url = store
    expected: dict[str, str] = {}
    if broker:
        from kvorum.integrations.celery.broker.setup import install
        from kvorum.integrations.celery.broker.transport import BROKER_URL

        install(app)
        expected = dict.fromkeys(("broker_url", "broker_read_url", "broker_write_url"), BROKER_URL)
    if results:
        expected["result_backend"] = "kvorum.integrations.celery.backend:Backend"
        app.conf.result_backend = expected["result_backend"]
    if beat:
        app.conf.beat_scheduler = "kvorum.integrations.celery:Scheduler"

    def check(**_: object) -> None:
        for name, value in expected.items():
            if getattr(app.conf, name) != value:
                # Celery only logs the exceptions of a signal's receivers.
                raise SystemExit(
                    f"Celery would not use Kvorum, because {name} is set. Remove it, and"
                    f" CELERY_{name.upper()} from the settings and the environment"
                )

    app.on_after_configure.connect(check, weak=False)
    if app.configured:
        check()
