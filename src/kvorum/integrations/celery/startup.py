"""Checks and completes the settings when a worker or beat starts.

By then, they are final, wherever they were written, and whether or not `configure` was called.
"""

from __future__ import annotations

import os
from typing import Any

from celery import Celery, signals

from kvorum._common.member_env_file import DIR_ENV_VAR
from kvorum.integrations.celery import accepted_work
from kvorum.integrations.celery.backend.results import parse_expiry
from kvorum.integrations.celery.beat import database_election
from kvorum.integrations.celery.broker.setup import check_connections, is_broker, prepare_worker
from kvorum.integrations.celery.conf import is_set
from kvorum.integrations.celery.configuration import (
    apply_choice,
    check_celery_version,
    describe_conflict,
    exit_on_invalid_settings,
    get_choice,
    is_our_scheduler,
)
from kvorum.integrations.celery.store_names import check_store_names, pin_store, pin_urls
from kvorum.integrations.stores import is_kvorum_url


def connect_signals() -> None:
    accepted_work.connect_signals()
    database_election.install()
    signals.worker_init.connect(_on_worker_init)
    signals.beat_init.connect(_on_beat_init)


def _on_worker_init(sender: Any, **_: Any) -> None:
    app = sender.app
    with exit_on_invalid_settings():
        _complete_settings(app)
        if is_kvorum_url(app.conf.result_backend):
            parse_expiry(app.conf.result_expires)
        if sender.options.get("beat"):
            _check_scheduler(app, sender.scheduler)
        if is_broker(app):
            check_celery_version()
            prepare_worker(sender)


def _on_beat_init(sender: Any, **_: Any) -> None:
    with exit_on_invalid_settings():
        _complete_settings(sender.app)
        _check_scheduler(sender.app, sender.scheduler_cls)
        database_election.refuse_unused_database(sender.app, sender.scheduler_cls)


def _complete_settings(app: Celery) -> None:
    if choice := get_choice(app):
        apply_choice(app, choice)
    check_connections(app)
    check_store_names(app)
    # A pool's process opens the store when it first needs it, possibly after a task's `os.chdir`.
    pin_store(app)
    pin_urls(app)
    if directory := os.environ.get(DIR_ENV_VAR):
        os.environ[DIR_ENV_VAR] = os.path.abspath(directory)


def _check_scheduler(app: Celery, scheduler: object) -> None:
    """Raise ValueError if each beat would send each task, although the user has not chosen that."""
    if is_our_scheduler(scheduler) or database_election.find_elected_class(app, scheduler):
        return
    choice = get_choice(app)
    if choice and choice.beat:
        raise ValueError(describe_conflict("beat_scheduler", scheduler, "beat"))
    is_default = scheduler == app.conf.beat_scheduler and not is_set(app.conf, "beat_scheduler")
    if is_default and not choice and is_broker(app):
        raise ValueError(
            'beat_scheduler is not set. Set it to "kvorum", so that only one beat sends each task,'
            f' or to "{scheduler}" to keep Celery\'s scheduler'
        )
