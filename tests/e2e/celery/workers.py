"""Runs real workers and producers of the application in `tasks`."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
from collections.abc import Callable
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Any

from celery import Celery

from harness.polling import HANG_SECONDS, wait_for
from kvorum.integrations.celery import configure
from kvorum.integrations.celery.store import get_shared_client
from tests.e2e.local.stores import Machine


class Site:
    """``app`` is a producer in this process, and ``db`` its client, below its prefix."""

    def __init__(self, machine: Machine, store: Any, **settings: object) -> None:
        self.machine, self._numbers = machine, count()
        self.app = Celery("tasks", set_as_current=False)
        configure(self.app, store)
        self.app.conf.update(settings)
        self.db = get_shared_client(self.app)
        url = store if isinstance(store, str) else str(machine.data_dir)
        machine.env |= {"TEST_STORE": url, "TEST_SETTINGS": json.dumps(settings)}
        if path := os.environ.get("PYTHONPATH"):  # it may select a version of Celery
            machine.env["PYTHONPATH"] += os.pathsep + path
        machine.env["C_FORCE_ROOT"] = "1"
        shutil.copy(Path(__file__).with_name("tasks.py"), machine.directory)
        (machine.directory / "journal").touch()

    def close(self) -> None:
        self.app.close()
        self.db.close()

    def start_worker(self, *flags: str, wait: bool = True) -> subprocess.Popen[str]:
        log = self.machine.directory / f"worker{next(self._numbers)}.log"
        command = f"-m celery -A tasks worker -c 2 -l INFO --without-mingle -n {log.stem}".split()
        with log.open("w") as file:
            options = {"stdout": file, "stderr": file, "start_new_session": True}
            worker = self.machine.start(*command, *flags, **options)
        if wait:
            wait_for(lambda: "ready." in log.read_text() or worker.poll() is not None, "the worker")
            assert worker.poll() is None, log.read_text()
        return worker

    def send(self, task: str, *arguments: object, **options: Any) -> Any:
        return self.app.send_task(f"tasks.{task}", arguments, **options)

    def read_journal(self, kind: str) -> list[list[Any]]:
        lines = (self.machine.directory / "journal").read_text().splitlines()
        return [json.loads(line)[1:] for line in lines if line.startswith(f'["{kind}"')]

    def list_starts(self, name: str) -> list[list[Any]]:
        """Return the time, the process and the worker of each start."""
        return [rest for started, *rest in self.read_journal("started") if started == name]

    def wait_until_drained(self, timeout: float = HANG_SECONDS) -> None:
        wait_for(lambda: not self.db.count(prefix="bodies/"), "all tasks to end", timeout=timeout)


SiteFactory = Callable[..., Site]


def signal_worker(worker: subprocess.Popen[str], number: signal.Signals) -> None:
    """Include its children."""
    with suppress(ProcessLookupError):
        os.killpg(worker.pid, number)


def stop_warmly(worker: subprocess.Popen[str]) -> None:
    worker.terminate()
    assert worker.wait(HANG_SECONDS) == 0
