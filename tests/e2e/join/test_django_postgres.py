"""The job of ``examples/django_project`` shares Django's connection pool with its requests."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from harness.free_ports import free_port
from harness.polling import wait_for
from harness.postgres import DROP_PRIVILEGES, find_postgres_bin_dir
from harness.prerequisites import require_prerequisite
from tests.e2e.join.django_sites import DjangoSite

FAILURES = 20
AS_NOBODY = DROP_PRIVILEGES if os.geteuid() == 0 else []
FAILING_JOB = f"""
from itertools import count

def update_or_fail(update=DailyTotal.objects.update_or_create, calls=count(), **arguments):
    update(**arguments)
    if next(calls) < {FAILURES}:
        raise ConnectionError("the mail server is down")

DailyTotal.objects.update_or_create = update_or_fail
"""


@contextmanager
def run_postgres(programs: Path, data: Path, port: int) -> Iterator[None]:
    command = [*AS_NOBODY, programs / "postgres", "-D", data, "-p", str(port), "-h", "127.0.0.1"]
    with subprocess.Popen([*command, "-k", ""], cwd="/") as server:
        try:
            check = [programs / "pg_isready", "-q", "-h", "127.0.0.1", "-p", str(port)]
            wait_for(lambda: not subprocess.call(check), "PostgreSQL")
            yield
        finally:
            server.send_signal(signal.SIGINT)  # this ends all connections


def test_site_serves_through_failures_and_a_restart(tmp_path: Path) -> None:
    programs, data, port = find_postgres_bin_dir(), tmp_path / "postgres", free_port()
    require_prerequisite(programs is not None, "needs PostgreSQL (Debian package postgresql)")
    assert programs is not None
    initdb = [*AS_NOBODY, programs / "initdb", "--no-sync", "-A", "trust", "-U", "postgres", data]
    subprocess.run(initdb, cwd="/", check=True)
    site = DjangoSite(tmp_path, tmp_path / "jobs.log")
    site.environment |= {"PGHOST": "127.0.0.1", "PGPORT": str(port)}
    site.environment |= {"PGDATABASE": "postgres", "PGUSER": "postgres"}
    with (site.directory / "mysite/jobs.py").open("a") as jobs:
        jobs.write(FAILING_JOB)

    def check_total() -> None:
        sold = site.buy_ticket()
        wait_for(lambda: sold in site.request("GET", "/totals").values(), "the job's total")

    def count_failures() -> int:
        site.request("GET", "/totals")
        return site.log.read_text().count("ConnectionError: the mail server is down")

    with ExitStack() as stack:
        stack.callback(site.kill)
        with run_postgres(programs, data, port):
            site.migrate()
            site.start("gunicorn", "--workers=1")
            site.wait_ready()
            wait_for(lambda: count_failures() == FAILURES, "all failures", timeout=120)
            check_total()
        with run_postgres(programs, data, port):
            check_total()
