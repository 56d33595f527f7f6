"""Runs copies of ``examples/django_project`` under real web servers."""

from __future__ import annotations

import http.client
import json
import os
import re
import shutil
import signal
import subprocess
import sys
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

from harness.example_process import EXAMPLES_DIR
from harness.free_ports import free_port
from harness.polling import wait_for
from harness.simulated_hosts import BASE_ENV
from tests.e2e.up.writer_processes import CLUSTER_SECRET, TIMEOUT_SECONDS, send_signal

PROJECT = EXAMPLES_DIR / "django_project"
# The long timeouts keep the servers from killing workers that start slowly on a busy machine.
EXTRA_ARGUMENTS = {
    "runserver": "127.0.0.1:8000",
    "gunicorn": "--bind 127.0.0.1:8000 --timeout 180 --no-control-socket",
    "uvicorn": "--port 8000 --timeout-worker-healthcheck 180 --no-access-log",
    "uwsgi": f"--virtualenv {sys.prefix} --disable-logging",
}
# A file lock detects overlapping calls without relying on Kvorum, and is released by SIGKILL.
JOB_RECORDER = """
import fcntl, time

def write_reports(lead, job=write_reports):
    with open({path!r}, "a", buffering=1) as calls:
        try:
            fcntl.lockf(calls, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            calls.write("overlap\\n")
        calls.write(f"{{os.getpid()}}\\n")
        job(lead)
        time.sleep(0.5)  # a successor must wait for this, too
"""


def find_readme_line(pattern: str) -> str:
    (line,) = re.findall(f"^{pattern}.*", (PROJECT / "README.md").read_text(), re.MULTILINE)
    return line


class DjangoSite:
    """A copy of the project, which represents one machine."""

    def __init__(self, parent: Path, job_log: Path) -> None:
        self.port = free_port()
        self.directory, self.log = parent / str(self.port), parent / f"{self.port}.log"
        self.worker_log = parent / f"{self.port}-worker.log"
        self.data_dir = self.directory / "data"
        self.environment = BASE_ENV | {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "KVORUM_DIR": str(self.data_dir),
        }
        self.process: subprocess.Popen[bytes]
        shutil.copytree(
            PROJECT, self.directory, ignore=shutil.ignore_patterns("data", ".*", "*.sqlite3")
        )
        with (self.directory / "mysite/jobs.py").open("a") as jobs:
            jobs.write(JOB_RECORDER.format(path=str(job_log)))
        self.migrate()

    def migrate(self) -> None:
        # Django's checks would import the views, which start the store.
        self.run("python manage.py migrate --run-syncdb --skip-checks")

    def switch_to_join(self, instances: list[str], **arguments: object) -> None:
        """Replace one line, as the README says, and add ``arguments`` to it."""
        store = self.directory / "mysite/store.py"
        line = find_readme_line("db = ").removesuffix(")") + f", **{arguments!r})"
        store.write_text("\n".join([*store.read_text().splitlines()[:-1], "import os", line]))
        self.environment |= {"INSTANCES": ",".join(instances), "SECRET": CLUSTER_SECRET}

    def start(self, server: str, *options: str, prefix: str = "") -> None:
        """Run the README's command for ``server``."""
        command = find_readme_line(f"(?:python manage.py )?{server}").replace(
            "uwsgi", "uwsgi_python3"
        )
        command = re.sub(r"\b8000\b", str(self.port), f"{command} {EXTRA_ARGUMENTS[server]}")
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                [*prefix.split(), *command.split(), *options],
                cwd=self.directory,
                env=self.environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def start_worker(self, **variables: str) -> subprocess.Popen[bytes]:
        """Run the README's command for Celery."""
        with self.worker_log.open("ab") as log:
            return subprocess.Popen(
                [*find_readme_line("celery -A").split(), f"--hostname={self.port}"],
                cwd=self.directory,
                env=self.environment | variables,
                stdout=log,
                stderr=log,
            )

    def run(self, command: str) -> str:
        result = subprocess.run(
            command.split(),
            cwd=self.directory,
            env=self.environment,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_SECONDS,
        )
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout

    def request(self, method: str, path: str) -> Any:
        """Return the response's JSON. Raises OSError unless the status is 200."""
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=TIMEOUT_SECONDS)
        with closing(connection):
            connection.request(method, path)
            response = connection.getresponse()
            if response.status != 200:
                raise OSError(f"{method} {path} returned {response.status}")
            return json.loads(response.read() or "null")

    def buy_ticket(self) -> int:
        return self.request("POST", "/tickets")["ticket"]

    def wait_ready(self) -> None:
        def is_ready() -> bool:
            assert self.process.poll() is None, "the server has exited"
            with suppress(OSError):
                self.request("GET", "/readyz")
                return True
            return False

        wait_for(is_ready, "readiness", timeout=TIMEOUT_SECONDS)

    def wait_for_report(self, sold: int) -> int:
        """Wait until the job has counted ``sold`` tickets, and return the ID of its process."""
        pattern = re.compile(rf"{sold} sold, counted by process (\d+)")
        match = wait_for(lambda: pattern.match(self.request("GET", "/")["report"]), "a report")
        return int(match[1])

    def wait_for_banner(self, text: str, *, workers: int) -> None:
        seen = set()

        def is_everywhere() -> bool:
            page = self.request("GET", "/")
            if page["banner"] == text:
                seen.add(page["worker"])
            return len(seen) >= workers

        wait_for(is_everywhere, f"the banner in {workers} workers", interval=0.02)

    def find_processes(self) -> dict[int, str]:
        """Return the command lines of all processes of this site, including orphans."""
        found = {}
        for process in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                if os.fsencode(f"KVORUM_DIR={self.data_dir}\0") in (
                    process / "environ"
                ).read_bytes() or (process / "cwd").readlink().is_relative_to(self.directory):
                    found[int(process.name)] = (process / "cmdline").read_text().replace("\0", " ")
        return found

    def find_members(self) -> set[int]:
        return {
            pid
            for pid, line in self.find_processes().items()
            if re.search(r"-m kvorum\._hosting\.(autocluster|local_store)", line)
        }

    def wait_for_exit(self) -> dict[int, str]:
        """Return the processes that are still running when the server has exited."""
        wait_for(self.process.poll, "the server to exit", interval=0.002)
        # uvicorn uses multiprocessing, whose resource tracker always outlives its parent.
        return {
            pid: line
            for pid, line in self.find_processes().items()
            if "resource_tracker" not in line
        }

    def stop(self) -> dict[int, str]:
        """Stop the server normally, and return the processes that it leaves behind."""
        if "runserver" in self.process.args:
            os.killpg(self.process.pid, signal.SIGINT)  # Ctrl-C
        else:
            self.process.terminate()
        return self.wait_for_exit()

    def kill(self) -> None:
        while processes := self.find_processes():
            send_signal(processes, signal.SIGKILL)
        if hasattr(self, "process"):
            self.process.wait()
