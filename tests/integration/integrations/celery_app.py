"""The Celery application for test_celery_processes.py. It uses a directory as its broker."""

from __future__ import annotations

import json
import os
import signal
from contextlib import suppress
from pathlib import Path
from typing import Any

from celery import Celery, signals
from kombu.transport import filesystem

from kvorum.integrations.celery import Once


class Channel(filesystem.Channel):
    """Moves messages into the queue atomically, so that a worker never reads a partial message."""

    def _put(self, *args: Any, **kwargs: Any) -> None:
        super()._put(*args, **kwargs)
        for name in os.listdir(self.data_folder_out):
            Path(self.data_folder_out, name).rename(Path(self.data_folder_in, name))


class Transport(filesystem.Transport):
    Channel = Channel


outbox = Path(f"outbox-{os.getpid()}")
outbox.mkdir()
app = Celery("celery_app")
app.conf.update(
    broker_url="filesystem://",
    broker_transport=f"{__name__}:Transport",
    broker_transport_options={
        "data_folder_in": "queue",
        "data_folder_out": str(outbox),
        "polling_interval": 0.05,
    },
    result_expires=None,  # otherwise Celery schedules its own cleanup entry
    worker_enable_remote_control=False,
    worker_prefetch_multiplier=0,
    **json.loads(os.environ["SETTINGS"]),
)


def append_line(file: str, *fields: str) -> None:
    with open(file, "a") as output:
        output.write(" ".join(fields) + "\n")


@signals.task_received.connect
def on_task_received(request: Any, **_: object) -> None:
    append_line("received", request.args[0], request.request_dict["due"], request.id)


@app.task(name="plain")
def noop_task(entry: str) -> None:
    pass


@app.task(name="once", base=Once, bind=True)
def deduplicated_task(self: Any, entry: str) -> None:
    append_line("done", entry, self.request.due, self.request.id)


def freeze_if_trap_set(mode: str, body: Any) -> None:
    """Suspend this process after it has recorded a run, but before it sends the task to the broker.

    The process is suspended only if the test has created a file named ``trap-<mode>``.
    """
    if body[0][0].startswith(mode):
        with suppress(FileNotFoundError):
            os.rename(f"trap-{mode}", f"trapped-{os.getpid()}")
            signal.raise_signal(signal.SIGSTOP)


signals.before_task_publish.connect(lambda body, **_: freeze_if_trap_set("most", body), weak=False)
signals.after_task_publish.connect(lambda body, **_: freeze_if_trap_set("least", body), weak=False)
