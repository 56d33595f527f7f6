"""Test ``examples/django_project`` under real web servers, with the commands in its README."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from harness.free_ports import free_port
from harness.polling import HANG_SECONDS, wait_for
from harness.prerequisites import require_prerequisite, skip_unless
from tests.e2e.join.django_sites import DjangoSite
from tests.e2e.up.writer_processes import allocate_addresses, find_child_pids, is_running

SiteFactory = Callable[[], DjangoSite]


@pytest.fixture
def job_log(tmp_path: Path) -> Path:
    """A file with the process ID for each call of the job."""
    path = tmp_path / "jobs.log"
    path.touch()
    return path


@pytest.fixture
def site_factory(tmp_path: Path, job_log: Path) -> Iterator[SiteFactory]:
    """Also checks that the job never ran twice at once, and that no server logged an exception."""
    sites: list[DjangoSite] = []
    yield lambda: sites.append(DjangoSite(tmp_path, job_log)) or sites[-1]
    logs = "".join(site.log.read_text() for site in sites if site.log.exists())
    for site in sites:
        site.kill()
    assert "overlap" not in job_log.read_text()
    assert logs.partition("Traceback")[2] == ""


@pytest.fixture
def site(site_factory: SiteFactory) -> DjangoSite:
    return site_factory()


@contextmanager
def keep_buying(sites: list[DjangoSite]) -> Iterator[list[int]]:
    """Buy tickets from all sites. Fail if a request fails, or a number is skipped or repeated."""
    tickets = [sites[0].buy_ticket()]
    done = threading.Event()

    def buy(site: DjangoSite) -> None:
        while not done.wait(0.05):
            tickets.append(site.buy_ticket())

    with ThreadPoolExecutor(len(sites)) as pool:
        buyers = [pool.submit(buy, site) for site in sites]
        try:
            yield tickets
        finally:
            done.set()
            for buyer in buyers:
                buyer.result()
    assert sorted(tickets) == list(range(tickets[0], tickets[0] + len(tickets)))


def reload_gunicorn(sites: list[DjangoSite]) -> None:
    """Reload all sites at once, and wait until only new workers serve."""
    old = [
        pid
        for site in sites
        for pid in set(find_child_pids(site.process.pid)) - site.find_members()
    ]
    for site in sites:
        site.process.send_signal(signal.SIGHUP)
    wait_for(lambda: not any(map(is_running, old)), "the old workers to exit")
    for site in sites:
        site.wait_ready()


def fetch_raft_terms(site: DjangoSite) -> list[int]:
    """Return each member's term, which an election increases, even with a single member."""
    statuses = json.loads(
        site.run("kvorumctl endpoint status --cluster --command-timeout 60s -w json")
    )
    return [status["Status"]["raftTerm"] for status in statuses]


def require_uwsgi() -> None:
    skip_unless(sys.base_prefix == "/usr", "Debian's uWSGI only works with Debian's Python")
    require_prerequisite(bool(shutil.which("uwsgi_python3")), "needs uwsgi-plugin-python3")


def check_features(site: DjangoSite, *, workers: int) -> None:
    site.wait_ready()
    site.wait_for_banner("Welcome", workers=workers)
    with keep_buying([site, site]) as tickets:
        site.run("python manage.py set_banner Sale")
        site.wait_for_banner("Sale", workers=workers)
    site.wait_for_report(max(tickets))


def test_own_tests_pass_under_xdist(site: DjangoSite) -> None:
    site.switch_to_join(allocate_addresses(3))  # the tests must not use that cluster
    assert "5 passed" in site.run("python -m pytest -n 2")
    assert not site.data_dir.exists()
    assert site.find_processes() == {}


def test_command_works_without_a_server(site: DjangoSite, job_log: Path) -> None:
    site.run("python manage.py set_banner Sale")
    assert site.find_processes() == {}
    assert job_log.read_text() == ""
    site.start("gunicorn")
    site.wait_ready()
    site.wait_for_banner("Sale", workers=2)


def test_runserver_resumes_the_job_after_a_code_change(site: DjangoSite) -> None:
    site.start("runserver")
    check_features(site, workers=1)
    old = site.wait_for_report(site.buy_ticket())

    def edit_until_noticed() -> bool:
        (site.directory / "mysite/views.py").touch()
        return "reloading" in site.log.read_text()

    wait_for(edit_until_noticed, "a reload")
    wait_for(lambda: not is_running(old), "the old process to exit")
    site.wait_ready()
    assert site.wait_for_report(site.buy_ticket()) != old
    site.stop()  # runserver kills its child after 0.25 s, so nothing waits for the member
    wait_for(lambda: not site.find_processes(), "the member to stop by itself")


@pytest.mark.parametrize("server", ["gunicorn", "uvicorn", "uwsgi"])
def test_job_resumes_after_its_worker_is_killed(site: DjangoSite, server: str) -> None:
    if server == "uwsgi":
        require_uwsgi()
    site.start(server)
    check_features(site, workers=2)
    (member,) = site.find_members()
    worker = site.wait_for_report(site.buy_ticket())
    os.kill(worker, signal.SIGKILL)
    wait_for(lambda: not is_running(worker), "the worker to exit")
    assert site.wait_for_report(site.buy_ticket()) != worker
    assert site.find_members() == {member}
    site.wait_for_banner("Sale", workers=2)  # a worker of uWSGI misses a stop while it starts
    assert site.stop() == {}


@pytest.mark.parametrize("options", [[], ["--preload"]], ids=["default", "preload"])
def test_member_outlives_gunicorns_workers(
    site: DjangoSite, options: list[str], job_log: Path
) -> None:
    """With a single worker, there are moments without any."""
    site.start("gunicorn", "--workers=1", "--max-requests=30", *options)
    site.wait_ready()
    (member,) = site.find_members()
    check_features(site, workers=2)
    with keep_buying([site, site]) as tickets:
        reload_gunicorn([site])
    site.wait_for_report(max(tickets))
    assert site.find_members() == {member}
    assert site.stop() == {}
    if options:
        assert set(job_log.read_text().split()) == {str(site.process.pid)}


def test_preloaded_job_resumes_after_its_master_is_killed(site_factory: SiteFactory) -> None:
    first, second = site_factory(), site_factory()
    second.environment["DATA_DIR"] = str(first.data_dir)
    for site in (first, second):
        site.start("gunicorn", "--preload")
        site.wait_ready()
        assert site.wait_for_report(site.buy_ticket()) == first.process.pid
    first.process.kill()  # its workers must neither take over nor keep its leadership alive
    first.process.wait()
    assert second.wait_for_report(second.buy_ticket()) == second.process.pid
    second.stop()


def test_project_grows_to_three_instances_and_reloads(site_factory: SiteFactory) -> None:
    first, _, last = sites = [site_factory() for _ in range(3)]
    first.start("gunicorn")
    first.wait_ready()
    first.run("python manage.py set_banner Sale")
    assert first.buy_ticket() == 1
    assert first.stop() == {}

    addresses = allocate_addresses(3)
    for site, address in zip(sites, addresses, strict=True):
        site.switch_to_join(addresses, address=address)
    last.start("gunicorn", "--preload")  # forks its workers before there is a cluster
    wait_for(lambda: "Booting worker" in last.log.read_text(), "a worker")
    with pytest.raises(OSError, match="returned 503"):
        last.request("GET", "/readyz")
    for site in sites[:2]:
        site.start("gunicorn")
    for site in sites:
        site.wait_ready()
        site.wait_for_banner("Sale", workers=2)
    assert [site.buy_ticket() for site in sites] == [2, 3, 4]

    members, terms = [site.find_members() for site in sites], fetch_raft_terms(first)
    assert len(terms) == 3
    with keep_buying(sites) as tickets:
        reload_gunicorn(sites)
    first.wait_for_report(max(tickets))
    assert [site.find_members() for site in sites] == members
    assert fetch_raft_terms(first) == terms

    assert first.stop() == {}
    assert last.buy_ticket() == max(tickets) + 1
    last.wait_for_report(max(tickets) + 1)
    assert "Traceback" not in last.log.read_text()
    last.log.rename(last.directory / "last.log")  # without a majority, its job may log a failure
    assert sites[1].stop() == {}
    assert last.stop() == {}


def test_project_grows_with_waiting_tasks(site_factory: SiteFactory) -> None:
    first, second, last = sites = [site_factory() for _ in range(3)]

    def order_receipt(site: DjangoSite, ticket: int) -> str:
        return f"/tasks/{site.request('POST', f'/tickets/{ticket}/receipt')['task']}"

    def wait_for_state(site: DjangoSite, task: str, state: str) -> None:
        wait_for(lambda: site.request("GET", task)["state"] == state, f"the state {state}")

    first.start("gunicorn")
    first.wait_ready()
    worker = first.start_worker(EMAIL_HOST="127.0.0.1", EMAIL_PORT=str(free_port()))
    wait_for_state(first, retried := order_receipt(first, 0), "RETRY")
    worker.terminate()
    assert worker.wait(HANG_SECONDS) == 0
    tasks = [retried, *(order_receipt(first, ticket) for ticket in range(1, 10))]
    assert first.stop() == {}
    first.worker_log.unlink()

    addresses = allocate_addresses(3)
    for site, address in zip(sites, addresses, strict=True):
        site.switch_to_join(addresses, address=address)
        site.start("gunicorn")
    workers = [site.start_worker() for site in sites]
    for site in sites:
        site.wait_ready()
    for ticket, task in enumerate(tasks):
        wait_for_state(last, task, "SUCCESS")
        assert last.request("GET", task)["result"] == f"sent the receipt for ticket {ticket}"

    def count_in_logs(text: str) -> int:
        return sum(site.worker_log.read_text().count(text) for site in sites)

    wait_for(lambda: count_in_logs("beat: Leading") == 1, "a scheduler")
    assert "total" in first.run("kvorumctl get --prefix --keys-only celery/beat/runs/")
    first.run("celery -A mysite.tasks call mysite.tasks.send_total")
    wait_for(lambda: count_in_logs("0 tickets are sold") == 1, "the total")
    assert count_in_logs("You have ticket") == len(tasks)

    first.kill()
    second.buy_ticket()  # its lock waits for a new leader
    wait_for_state(last, order_receipt(second, 10), "SUCCESS")
    for site, worker in zip(sites, workers, strict=True):
        site.kill()
        worker.wait()


@pytest.mark.root
@pytest.mark.parametrize("options", [[], ["--preload"]], ids=["default", "preload"])
def test_gunicorn_as_pid_1_uploads_its_last_backup(
    site: DjangoSite, options: list[str], archive_settings: dict[str, str]
) -> None:
    """When PID 1 exits, as in a container, the kernel kills all other processes at once."""
    unshare = "unshare --pid --fork --mount-proc"
    skip_unless(subprocess.call([*unshare.split(), "true"]) == 0, "needs a PID namespace")
    site.switch_to_join(allocate_addresses(1), members=1, **archive_settings)
    site.start("gunicorn", *options, prefix=unshare)
    site.wait_ready()
    (master,) = find_child_pids(site.process.pid)
    assert site.buy_ticket() == 1
    os.kill(master, signal.SIGTERM)
    site.wait_for_exit()
    assert site.process.returncode == 0
    assert "without backing up" not in site.log.read_text()

    shutil.rmtree(site.data_dir)
    site.start("gunicorn")
    site.wait_ready()
    assert site.buy_ticket() == 2


@pytest.mark.parametrize(
    "option", ["--enable-threads --master", "--enable-threads --processes=2", "--lazy-apps"]
)
def test_uwsgi_is_refused_without_lazy_apps_and_threads(site: DjangoSite, option: str) -> None:
    require_uwsgi()
    command = f"uwsgi_python3 --virtualenv {sys.prefix} --module mysite.wsgi --need-app {option}"
    with pytest.raises(AssertionError, match="start it with --lazy-apps"):
        site.run(f"{command} --http-socket 127.0.0.1:{site.port}")
