"""A Django project with django-celery-beat, whose beats report what they do and walk into traps.

It is copied to ``shop.py``. As a script, it is the admin: each line of its input is a call.
"""

import json
import logging
import os
import signal
import sys
from contextlib import suppress
from datetime import timedelta
from pathlib import Path

import django
from celery import Celery, signals
from django.core.management import call_command
from django.db.backends.signals import connection_created
from django.db.models.signals import pre_save
from django.utils.timezone import now

from kvorum.integrations.celery import configure
from kvorum.integrations.celery.beat.database_runs import DatabaseRuns
from kvorum.integrations.celery.beat.database_term import DatabaseTerm
from kvorum.integrations.celery.beat.recorder import Recorder

app = Celery("shop")
app.config_from_object("django.conf:settings", namespace="CELERY")
if "TEST_CONFIGURE" in os.environ:
    configure(app, **json.loads(os.environ["TEST_CONFIGURE"]))
django.setup()

from django_celery_beat import models, schedulers  # noqa: E402

ROWS = models.PeriodicTask.objects


def report(kind, *details):
    with open("journal", "a") as journal:
        journal.write(json.dumps([kind, os.getpgrp(), *details]) + "\n")


# --- beat ---------------------------------------------------------------------------------------


class Scheduler(schedulers.DatabaseScheduler):
    def apply_async(self, entry, producer=None, advance=True, **options):
        # The previous run determines the due time, so it identifies this one.
        entry.options["headers"]["previous"] = entry.last_run_at.isoformat()
        if Path(f"refuse {entry.name}").exists():
            report("refused", entry.name)
            raise ConnectionError
        reach("sending", entry.name)
        result = super().apply_async(entry, producer, advance, **options)
        reach("recording", entry.name)
        return result

    def close(self):
        with suppress(Exception):
            ROWS.filter(name="none").update(description="closed")
        super().close()


def reach(step, name):
    """Only one beat springs the trap for a step of a row."""
    with suppress(FileNotFoundError):
        number = int(Path(f"trap {step} {name}").read_text())
        Path(f"trap {step} {name}").unlink()
        report("trapped", number)
        if number:
            signal.raise_signal(number)


def add_step(owner, method, step, get_name):
    original = getattr(owner, method)

    def replacement(self, subject, *others):
        reach(step, get_name(subject))
        return original(self, subject, *others)

    setattr(owner, method, replacement)


def before_saving(instance, **_):
    if isinstance(instance, models.PeriodicTask) and not instance.enabled:
        reach("disabling", instance.name)


def report_statement(execute, sql, *others):
    if sql.startswith(("INSERT", "UPDATE", "DELETE")):
        report("wrote", sql[:60])
    return execute(sql, *others)


def watch_connection(connection, **_):
    # It must come last, to see only what is really executed.
    with suppress(ValueError):
        connection.execute_wrappers.remove(report_statement)
    connection.execute_wrappers.append(report_statement)


def report_role(record):
    if str(record.msg).startswith(("beat: Leading", "beat: Standing by")):
        report("leads" if "Leading" in record.msg else "stands by")
    return True


def report_message(headers, **_):
    report("published", headers["periodic_task_name"])


def instrument_beat():
    add_step(DatabaseRuns, "save", "saving", lambda entry: entry.name)
    add_step(Recorder, "retire", "forgetting", lambda delete: delete.key.split("/")[-2])
    pre_save.connect(before_saving)
    connection_created.connect(watch_connection)
    signals.after_task_publish.connect(report_message)
    logging.getLogger("kvorum.integrations.celery").addFilter(report_role)
    if os.environ.get("TEST_BEAT_BUG") == "records are not used":
        DatabaseRuns.catch_up = lambda self, entry: True
    if os.environ.get("TEST_BEAT_BUG") == "statements are not guarded":
        DatabaseTerm._guard_statement = lambda self, execute, *arguments: execute(*arguments)


# --- the admin ----------------------------------------------------------------------------------


def create(name, kind):
    """Create a row that is due. Only an interval is due again soon."""
    fields = {"last_run_at": now() - timedelta(days=3), "one_off": kind in ("clocked", "one-off")}
    if kind == "crontab":
        minute = (now().minute - 2) % 60
        fields["crontab"] = models.CrontabSchedule.objects.create(minute=minute)
    elif kind == "solar":
        place = {"event": "solar_noon", "latitude": 0, "longitude": 0}
        fields["solar"] = models.SolarSchedule.objects.get_or_create(**place)[0]
    elif kind == "clocked":
        fields["clocked"] = models.ClockedSchedule.objects.create(clocked_time=now())
    else:
        fields["interval"] = models.IntervalSchedule.objects.create(every=1, period="seconds")
    ROWS.create(name=name, task="shop.work", queue="unserved", **fields)


def edit(name, arguments):
    """As the admin's form does it."""
    row = ROWS.get(name=name)
    row.args = json.dumps(arguments)
    row.save()


def enable(name):
    """As the admin's action does it."""
    ROWS.filter(name=name).update(enabled=True)
    models.PeriodicTasks.update_changed()


def read(name, field):
    return getattr(ROWS.get(name=name), field)


if __name__ == "__main__":
    call_command("migrate", verbosity=0)
    for line in sys.stdin:
        function, *arguments = json.loads(line)
        print(json.dumps(globals()[function](*arguments)))
else:
    instrument_beat()
