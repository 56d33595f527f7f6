"""Real workers whose application names the store in different ways."""

from __future__ import annotations

import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import celery
import pytest

from harness.member_process import MemberProcess
from harness.polling import HANG_SECONDS
from tests.e2e.celery.workers import SiteFactory, signal_worker
from tests.e2e.local.stores import Machine

APPLICATION = """
import os, signal
from celery import Celery

app = Celery("shop")
{setup}

@app.task
def build():
    os.chdir({elsewhere!r})

@app.task
def crash_once():
    if not os.path.exists({marker!r}):
        open({marker!r}, "w").close()
        os.kill(os.getpid(), signal.SIGKILL)
    return "done"
"""
CONFIGURE = "from kvorum.integrations.celery import configure\n"
SETTINGS = "app.conf.update(broker_transport='kvorum.integrations.celery:Transport', {})"
SETUPS = {
    "directory": f"{CONFIGURE}configure(app, 'data')",
    "client": f"{CONFIGURE}import kvorum\nconfigure(app, kvorum.Client(os.environ['HOST']))",
    "local client": (
        f"{CONFIGURE}from kvorum import embed\nconfigure(app, embed.local('data').namespace('a/'))"
    ),
    "URL": SETTINGS.format(
        "broker_url='kvorum://{0},{0}/a/'.format(os.environ['HOST']), result_backend='kvorum://'"
    ),
    "kvorum_url": SETTINGS.format(
        "broker_url='kvorum://', result_backend='kvorum://', kvorum_url='data'"
    ),
}
SPAWN = "\napp.conf.worker_pool_start_method = 'spawn'"
needs_spawn = pytest.mark.skipif(celery.VERSION < (5, 7), reason="the setting is new in Celery 5.7")


class Project:
    def __init__(self, machine: Machine) -> None:
        self.machine, self.log = machine, machine.directory / "celery.log"
        self.elsewhere = machine.directory / "elsewhere"
        self.elsewhere.mkdir()
        self.processes: list[subprocess.Popen[str]] = []
        # If a process overlooked the settings, it would use these, and find no server.
        machine.env |= {"C_FORCE_ROOT": "1", "ETCDCTL_ENDPOINTS": f"unix://{self.elsewhere}/none"}

    def write(self, setup: str) -> None:
        directory: Path = self.machine.directory
        paths = {"elsewhere": str(self.elsewhere), "marker": str(directory / "crashed")}
        setup += "\napp.conf.worker_lost_wait = 0.1"
        (directory / "shop.py").write_text(APPLICATION.format(setup=setup, **paths))

    def start(self, *arguments: str) -> subprocess.Popen[str]:
        with self.log.open("a") as log:
            process = self.machine.start(*arguments, stdout=log, stderr=log, start_new_session=True)
        self.processes.append(process)
        return process

    def start_celery(self, command: str) -> subprocess.Popen[str]:
        return self.start("-m", "celery", "-A", "shop", *command.split())


@pytest.fixture
def project(machine: Machine) -> Iterator[Project]:
    project = Project(machine)
    yield project
    for process in project.processes:
        signal_worker(process, signal.SIGKILL)


@pytest.mark.parametrize("pool", ["fork", pytest.param("spawn", marks=needs_spawn)])
@pytest.mark.parametrize("name", SETUPS)
def test_chain_survives_chdir_and_a_killed_process(
    project: Project, shared_server_kvorum: MemberProcess, name: str, pool: str
) -> None:
    project.write(SETUPS[name] + (SPAWN if pool == "spawn" else ""))
    project.machine.env["HOST"] = shared_server_kvorum.endpoint
    project.start_celery("worker -c 1 --without-mingle")
    chain = "build.si() | crash_once.si()"
    sender = project.start("-c", f"from shop import *; assert ({chain})().get() == 'done'")
    assert sender.wait(HANG_SECONDS) == 0, project.log.read_text()
    assert not list(project.elsewhere.iterdir())


@pytest.mark.parametrize(
    ("name", "extra", "command", "message"),
    [
        ("kvorum_url", "", "beat", "beat_scheduler is not set"),
        ("kvorum_url", "", "worker --beat", "beat_scheduler is not set"),
        ("kvorum_url", "app.conf.kvorum_ttl = '1m'", "worker", "kvorum_ttl must be"),
        ("kvorum_url", "app.conf.kvorum_max_crashes = 0", "worker", "kvorum_max_crashes must be"),
        ("kvorum_url", "app.conf.result_backend = 'kvorum://./a'", "worker", "result_backend is"),
        ("kvorum_url", "app.conf.result_backend = 'kvorum://a:b/'", "worker", "result_backend is"),
        ("kvorum_url", "app.conf.broker_use_ssl = True", "beat -S kvorum", "broker_use_ssl"),
        ("kvorum_url", "app.conf.result_expires = '1 day'", "-q worker", "result_expires must be"),
        ("directory", "", "beat -S celery.beat:Scheduler", "beat=False"),
        ("directory", "app.conf.finalize().result_backend = 'disabled'", "worker", "results=False"),
    ],
)
def test_program_names_the_setting_that_stops_it(
    project: Project, name: str, extra: str, command: str, message: str
) -> None:
    project.write(f"{SETUPS[name]}\n{extra}")
    assert project.start_celery(command).wait(HANG_SECONDS)
    assert message in project.log.read_text()


@pytest.mark.parametrize("backend", ["cache+memory://", "kvorum://"])
def test_tasks_are_only_wrapped_if_kvorum_is_used(project: Project, backend: str) -> None:
    project.write(
        f"app.conf.update(broker_url='memory://', result_backend={backend!r})\n"
        "from celery.signals import worker_ready\n"
        "worker_ready.connect(lambda **_: os._exit(10 + ('retry' in vars(build))), weak=False)"
    )
    status = project.start_celery("worker -P solo").wait(HANG_SECONDS)
    assert status == 10 + (backend == "kvorum://"), project.log.read_text()


def test_commands_hide_the_password_if_only_beat_uses_the_store(project: Project) -> None:
    url = "etcd://shop:hunter2@a:1,b:1/"
    project.write(f"app.conf.update(broker_url='memory://', kvorum_url={url!r})")
    for command in ("report", "kvorum"):
        assert project.start_celery(command).wait(HANG_SECONDS) == 0
    output = project.log.read_text()
    assert "hunter2" not in output
    assert output.count("://shop:**@a:1,b:1/") == 2


@pytest.mark.skipif(celery.VERSION < (5, 7), reason="zero means no timeout there")
def test_timeout_of_zero_looks_once(make_site: SiteFactory) -> None:
    app = make_site().app
    app.backend.mark_as_done("finished", 3)
    assert app.AsyncResult("finished").get(timeout=0) == 3
    with pytest.raises(celery.exceptions.TimeoutError):
        app.AsyncResult("pending").get(timeout=0)
