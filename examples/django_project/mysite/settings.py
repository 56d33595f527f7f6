"""The settings of Django and Celery."""

import os
from pathlib import Path

from celery.schedules import crontab

ALLOWED_HOSTS = os.environ.get("ALLOWED_HOSTS", "localhost,127.0.0.1").split(",")
if "PGDATABASE" in os.environ:  # PostgreSQL's other variables, such as PGHOST, apply too
    DATABASE = {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": os.environ["PGDATABASE"],
        "OPTIONS": {"pool": True},
        "CONN_HEALTH_CHECKS": True,
    }
else:
    DATABASE = {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": Path(__file__).parents[1] / "shop.sqlite3",
    }
DATABASES = {"default": DATABASE}
INSTALLED_APPS = ["mysite"]
ROOT_URLCONF = "mysite.urls"
WSGI_APPLICATION = "mysite.wsgi.application"
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {"console": {"class": "logging.StreamHandler"}},
    "root": {"handlers": ["console"], "level": "INFO"},
}

if "EMAIL_HOST" in os.environ:
    EMAIL_HOST, EMAIL_PORT = os.environ["EMAIL_HOST"], int(os.environ.get("EMAIL_PORT", "25"))
else:
    EMAIL_BACKEND = "django.core.mail.backends.console.EmailBackend"

DATA_DIR = Path(os.environ.get("DATA_DIR", Path(__file__).parents[1] / "data")).absolute()
STORE = f"kvorum://{DATA_DIR}"

CACHES = {"default": {"BACKEND": "kvorum.integrations.django.cache.KvorumCache", "LOCATION": STORE}}
CELERY_BROKER_URL = CELERY_RESULT_BACKEND = STORE
CELERY_BROKER_TRANSPORT = "kvorum.integrations.celery:Transport"
CELERY_BEAT_SCHEDULER = "kvorum"
CELERY_BEAT_SCHEDULE = {"total": {"task": "mysite.tasks.send_total", "schedule": crontab(0, 22)}}
