"""Follows docs/integrations/redis.md, with the settings and commands that are on that page."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys
from collections import Counter
from contextlib import closing
from pathlib import Path
from shutil import which
from unittest.mock import patch

import pytest

from harness.doc_example_runner import STORE_DIRECTORY, extract_doc_examples
from harness.polling import HANG_SECONDS, wait_for
from harness.prerequisites import require_prerequisite
from harness.user_project import ROOT
from kvorum import InvalidRequest, Unavailable
from kvorum.integrations.stores import connect
from tests.e2e.local.stores import Machine, kill
from tests.e2e.up.writer_processes import CLUSTER_SECRET, allocate_addresses

PAGE = ROOT / "docs/integrations/redis.md"
SECONDS = 3 * HANG_SECONDS
"""The limit for a step that starts several processes."""

PROJECT = """
import os
from celery import Celery, chord

app = Celery("shop")
if "DJANGO_SETTINGS_MODULE" in os.environ:
    app.config_from_object("django.conf:settings", namespace="CELERY")
app.conf.beat_schedule = {"tick": {"task": "shop.tick", "schedule": 1}}

def write(line):
    with open(os.environ["JOURNAL"], "a") as journal:
        journal.write(f"{line}\\n")

@app.task
def work(name):
    write(name)
    return name

@app.task(bind=True)
def tick(self):
    write(f"tick {self.request.due}")

def send(stage):
    steps = [work.si(f"{stage} {number}") for number in range(20)]
    (steps.pop() | steps.pop()).delay()
    chord([steps.pop(), steps.pop()], steps.pop()).delay()
    steps.pop().apply_async(countdown=2)
    for step in steps:
        step.delay()
"""
REDIS_SETTINGS = """
CACHES = {{"default": {{"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": "unix://{0}"}}}}
CELERY_BROKER_URL = CELERY_RESULT_BACKEND = "redis+socket://{0}"
"""
USE_CACHE = "from django.core.cache import cache; cache.add('n', 0, None); print(cache.incr('n'))"


def find_line(word: str) -> str:
    """Return the page's one indented line with this word."""
    (line,) = (line for line in re.findall("(?m)^    (.*)", PAGE.read_text()) if word in line)
    return line


def find_quote(pattern: str) -> str:
    return re.findall(f"`({pattern})`", PAGE.read_text())[0]


class Host:
    """A directory with the project, which stands for a machine."""

    def __init__(self, machine: Machine, name: str) -> None:
        self._machine, self.home = machine, machine.directory / name
        self.store, self._journal = self.home / "store", machine.directory / "journal"
        self.home.mkdir()
        self._journal.touch()
        (self.home / "shop.py").write_text(PROJECT)
        self.env = machine.env | {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "DJANGO_SETTINGS_MODULE": "settings",
            "JOURNAL": str(self._journal),
            "C_FORCE_ROOT": "1",
            "PYTHONDONTWRITEBYTECODE": "1",  # the settings can change twice within a second
        }

    def adapt(self, text: str) -> str:
        return text.replace(STORE_DIRECTORY, str(self.store)).replace(
            "-o shop", f"-o {os.getuid()}"
        )

    def write_settings(self, text: str) -> None:
        (self.home / "settings.py").write_text(self.adapt(text))

    def set_variables(self, *assignments: str) -> None:
        self.env |= dict(self.adapt(one).split("=", 1) for one in assignments)

    def run(self, command: str, *, check: bool = True) -> str:
        result = subprocess.run(
            ["sh", "-c", self.adapt(command)],
            cwd=self.home,
            env=self.env,
            stdout=subprocess.PIPE,
            text=True,
            timeout=SECONDS,
            check=check,
        )
        return result.stdout.strip()

    def run_python(self, code: str) -> str:
        return self.run(shlex.join(["python", "-c", code]))

    def start(self, command: str) -> subprocess.Popen[str]:
        """The machine ends the process after the test."""
        launcher = "import os, sys; os.execvp(sys.argv[1], sys.argv[1:])"
        words = shlex.split(self.adapt(command))
        return self._machine.start("-c", launcher, *words, cwd=self.home, env=self.env, stdout=2)

    def start_worker(self, options: str = "") -> subprocess.Popen[str]:
        return self.start(f"celery -A shop worker -c 1 -n {self.home.name} {options}")

    def read_journal(self, word: str) -> Counter[str]:
        lines = self._journal.read_text().splitlines()
        return Counter(line for line in lines if line.startswith(word))

    def send(self, stage: str) -> None:
        self.run_python(f"import shop; shop.send({stage!r})")

    def wait_for_tasks(self, stage: str) -> None:
        wait_for(lambda: len(self.read_journal(stage)) == 20, stage, timeout=SECONDS)


def stop(*processes: subprocess.Popen[str]) -> None:
    for process in processes:
        process.terminate()
    for process in processes:
        process.wait(SECONDS)


def is_drained(host: Host) -> bool:
    commands = find_quote("HLEN .*?"), f"{find_quote('LLEN')} celery"
    return all(host.run(f"redis-cli -s redis.sock {one}") == "0" for one in commands)


def start_service(host: Host, addresses: list[str], own: str) -> subprocess.Popen[str]:
    """Do what systemd would do with the unit. Only on one machine is --advertise needed."""
    command = find_line("service install").replace("web1,web2,web3", ",".join(addresses))
    unit = host.run(f"{command.replace('install', 'show')} --advertise {own}")
    (start,) = re.findall("(?m)^ExecStart=(.*)", unit)
    variables = re.findall("(?m)^Environment=(.*)", unit)
    secret = (host.home / "secret.txt").read_text().strip()
    return host.start(f"env {' '.join(variables)} KVORUM_SECRET={secret} {start}")


@pytest.mark.long
@pytest.mark.timeout(30 * HANG_SECONDS)
def test_project_moves_to_one_machine_and_then_to_three(machine: Machine) -> None:
    require_prerequisite(which("redis-server") is not None, "requires redis-server")
    old, *hosts = (Host(machine, name) for name in ("old", "web1", "web2", "web3"))
    first, second, third = hosts
    settings = next(one.text for one in extract_doc_examples(PAGE) if "# settings.py" in one.text)

    old.start("redis-server --port 0 --unixsocket redis.sock --save ''")
    wait_for((old.home / "redis.sock").exists, "Redis")
    old.write_settings(REDIS_SETTINGS.format(old.home / "redis.sock"))
    old.send("Redis")
    assert not is_drained(old)

    first.run(find_line("install -d"))
    first.write_settings(settings)
    worker, old_worker = first.start_worker("--beat"), old.start_worker()
    first.send("one")
    while True:
        wait_for(lambda: is_drained(old), "Redis to be drained", timeout=SECONDS)
        stop(old_worker)
        if is_drained(old):
            break
        old_worker = old.start_worker()
    assert len(old.read_journal("Redis")) == 20
    old.run("redis-cli -s redis.sock shutdown")
    first.wait_for_tasks("one")
    assert first.run_python(USE_CACHE) == "1"
    stop(worker)
    first.send("waiting")

    first.run(find_line("> secret.txt"))
    for host in (second, third):
        host.run(f"{find_line('install -d')}; cp {first.home}/secret.txt .")
    addresses = allocate_addresses(3)
    services = [
        start_service(host, addresses, own) for host, own in zip(hosts, addresses, strict=True)
    ]
    healthy = re.findall('until it says "(.*?)"', PAGE.read_text())[0]
    doctor = find_line("doctor")
    wait_for(lambda: healthy in third.run(doctor, check=False), healthy, timeout=SECONDS)
    for host in hosts:
        host.write_settings(re.sub("(?m)^STORE = .*", find_quote("STORE = .*?"), settings))
        host.set_variables(find_quote("KVORUM_DIR=.*?"))
    workers = [host.start_worker("--beat") for host in hosts]
    third.wait_for_tasks("waiting")
    assert second.run_python(USE_CACHE) == "2"

    # The directory's own URL still reaches the cluster, even without the service on its machine.
    stop(workers[0])
    kill([services[0].pid, *find_members(machine, first)])
    first.write_settings(settings)
    del first.env["KVORUM_DIR"]
    first.send("two")
    assert first.run_python(USE_CACHE) == "3"
    assert not find_members(machine, first)
    third.wait_for_tasks("two")
    ticks = len(third.read_journal("tick"))
    wait_for(lambda: len(third.read_journal("tick")) > ticks, "beat", timeout=SECONDS)
    assert set(third.read_journal("").values()) == {1}


def find_members(machine: Machine, host: Host) -> list[int]:
    """Return the member of the host's service, and those of ``embed.local`` on any host."""
    members = machine.find_members("autocluster")
    own = [pid for pid in members if Path(f"/proc/{pid}/cwd").resolve() == host.home]
    return own + machine.find_members()


def test_grep_finds_what_settings_cannot_move(machine: Machine) -> None:
    host = Host(machine, "web")
    bound = [
        *("import redis", "get_redis_connection()", "import django_rq", "channels_redis"),
        *("cache.lock('a')", "cache.delete_pattern('*')", "cache.ttl('a')", "celery-once"),
        *("cache.set('a', 1, nx=True)", "app.backend.client", "default_channel.client.llen('a')"),
    ]
    (host.home / "views.py").write_text("\n".join([*bound, "cache.get('a')", "work.delay()"]))
    found = host.run(find_line("grep")).splitlines()
    assert [line.split(":", 2)[2] for line in found] == bound


@pytest.mark.parametrize("has_django", [False, True])
def test_variables_are_enough(machine: Machine, has_django: bool) -> None:
    host = Host(machine, "web")
    host.write_settings("CELERY_BROKER_URL = 'memory://'")
    if not has_django:
        del host.env["DJANGO_SETTINGS_MODULE"]
    host.set_variables(*map(find_line, ("_LOADER=", "_BROKER_URL=", "_RESULT_BACKEND=")))
    host.set_variables("CELERY_KVORUM_TTL=70")
    host.start_worker("--without-mingle")
    host.start("celery -A shop beat")
    facts = "work.delay('a').get(), hasattr(work, 'delay_on_commit'), app.conf.kvorum_ttl"
    assert host.run_python(f"from shop import *; print({facts})") == f"a {has_django} 70"
    wait_for(lambda: host.read_journal("tick"), "Kvorum's scheduler", timeout=SECONDS)


def test_loader_keeps_what_the_application_has_chosen(machine: Machine) -> None:
    host = Host(machine, "web")
    del host.env["DJANGO_SETTINGS_MODULE"]
    host.set_variables(find_line("_LOADER="))
    (host.home / "celeryconfig.py").write_text("broker_url = 'kvorum://'; beat_scheduler = 'own'")
    code = """
import celery
class Own(celery.Celery):
    loader_cls = "celery.loaders.base:BaseLoader"
default, app = celery.current_app.conf, Own()
print(default.beat_scheduler, app.conf.beat_scheduler, type(app.loader).__name__)
"""
    assert host.run_python(code) == "own celery.beat:PersistentScheduler BaseLoader"


def test_first_task_is_refused_if_kvorum_url_names_another_store(machine: Machine) -> None:
    """With settings alone, nothing has imported Kvorum by then."""
    host = Host(machine, "web")
    host.write_settings(next(one.text for one in extract_doc_examples(PAGE) if "STORE" in one.text))
    code = "from shop import *; app.conf.finalize().kvorum_url = 'test'; app.send_task('a')"
    assert "but broker_url names" in host.run(f"python -c {shlex.quote(code)} 2>&1", check=False)
    assert not host.store.exists()


def list_files(directory: Path) -> dict[Path, int]:
    return {path: path.lstat().st_mtime_ns for path in directory.rglob("*")}


@pytest.mark.parametrize("has_cluster", [True, False])
def test_url_of_a_stopped_instance_changes_nothing(machine: Machine, has_cluster: bool) -> None:
    host, addresses = Host(machine, "web"), allocate_addresses(1 if has_cluster else 3)
    host.set_variables(f"KVORUM_SECRET={CLUSTER_SECRET}")
    flags = f"--members {len(addresses)} --advertise {addresses[0]} --data-dir {host.store}"
    instance = host.start(f"kvorum up --instances {','.join(addresses)} {flags}")
    access, url = host.store / "kvorumctl.env", f"kvorum://{host.store}?prefix=shop/"
    wait_for(access.exists, "the instance", timeout=SECONDS)
    if has_cluster:
        host.run(f"KVORUM_DIR={host.store} kvorumctl endpoint health --wait 2m")
        with closing(connect(url, "part/")) as db:
            db.with_options(timeout=SECONDS).put("key", "value")
        assert "value" in host.run(f"KVORUM_DIR={host.store} kvorumctl get shop/part/key")
    stop(instance)
    wait_for(lambda: not machine.find_processes(), "the member to exit")
    files = list_files(host.store)
    with closing(connect(url, "")) as db, pytest.raises(Unavailable):
        db.with_options(timeout=0.1).revision()
    assert list_files(host.store) == files
    other_user = patch.object(os, "geteuid", return_value=os.geteuid() + 1)
    with other_user, pytest.raises(InvalidRequest, match="same user"):
        connect(url, "")
    access.unlink()
    with pytest.raises(Unavailable, match="no login"):
        connect(url, "")
