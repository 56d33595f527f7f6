"""A plugin for Celery's own tests, which gives their applications the store in TEST_BROKER."""

from __future__ import annotations

import os
from typing import Any

from celery.contrib.testing import app as testing

from kvorum.integrations.celery import configure

_create_app = testing.TestApp


def _create_configured_app(*arguments: Any, **options: Any) -> Any:
    app = _create_app(*arguments, **options)
    app.conf.get("broker_url")  # this loads the tests' own settings
    configure(app, os.environ["TEST_BROKER"])
    return app


testing.TestApp = _create_configured_app
