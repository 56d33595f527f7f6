"""Gives each test process its own store, even if mysite/store.py joins a cluster."""

import os
import sys
from tempfile import TemporaryDirectory
from types import SimpleNamespace

import django
from django.conf import settings
from django.core.management import call_command
from django.test.utils import setup_test_environment

from kvorum import embed


def pytest_configure(config):
    directory = TemporaryDirectory()
    config.add_cleanup(directory.cleanup)
    db = embed.local(directory.name)
    config.add_cleanup(db.close)
    sys.modules["mysite.store"] = SimpleNamespace(db=db)

    os.environ["DATA_DIR"] = directory.name
    os.environ["DJANGO_SETTINGS_MODULE"] = "mysite.settings"
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": f"{directory.name}/shop.sqlite3"}
    settings.DATABASES["default"] = database
    django.setup()
    call_command("migrate", run_syncdb=True, verbosity=0)
    setup_test_environment()
