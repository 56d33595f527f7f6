"""Real beats with django-celery-beat's scheduler, whose leaders are killed and frozen."""

from __future__ import annotations

import json
import shutil
import signal
import sqlite3
import subprocess
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from itertools import product
from pathlib import Path
from random import Random
from typing import Any, NamedTuple
from uuid import uuid4

import pytest

from harness.member_process import MemberProcess
from harness.polling import HANG_SECONDS, wait_for
from kvorum import Client
from tests.e2e.celery.workers import signal_worker
from tests.e2e.local.stores import Machine, read_line

DATABASE = {
    "ENGINE": "django.db.backends.sqlite3",
    "NAME": "shop.db",
    "OPTIONS": {
        "timeout": HANG_SECONDS,
        "transaction_mode": "IMMEDIATE",
        "init_command": "PRAGMA journal_mode=WAL; PRAGMA synchronous=OFF",
    },
}
COMMANDS = ("beat", "-q beat -S shop:Scheduler", "worker --beat -P solo --without-mingle")
ONE_OFF_KINDS = ("clocked", "one-off")


class Fault(NamedTuple):
    """What happens to the leader, and before which step in the run of which kind of row."""

    kind: str
    step: str
    number: signal.Signals


STEPS = ("sending", "recording", "saving", "any moment")
FAULTS = [
    Fault(kind, step, number)
    for kind, step in (
        *product(("interval", "crontab", "solar"), STEPS),
        *product(ONE_OFF_KINDS, (*STEPS, "forgetting", "disabling")),
    )
    for number in (signal.SIGKILL, signal.SIGSTOP)
]


class Shop:
    """The project in `django_beat_project`. Nothing consumes its messages."""

    def __init__(self, machine: Machine, endpoint: str) -> None:
        self.machine, self.directory, prefix = machine, machine.directory, f"{uuid4()}/"
        self.url = f"kvorum://{endpoint}/{prefix}?timeout=30"
        self.db = Client(endpoint, timeout=30).namespace(f"{prefix}celery/")
        self.beats: dict[int, tuple[subprocess.Popen[str], str]] = {}
        self.log = self.directory / "beat.log"
        shutil.copy(Path(__file__).with_name("django_beat_project.py"), self.directory / "shop.py")
        (self.directory / "journal").touch()
        machine.env |= {"DJANGO_SETTINGS_MODULE": "settings", "C_FORCE_ROOT": "1"}
        machine.env["PYTHONDONTWRITEBYTECODE"] = "1"  # the settings change within a second
        self.write_settings()
        self._admin: subprocess.Popen[str] | None = None

    def write_settings(self, **changes: object) -> None:
        celery = {
            "broker_url": self.url,
            "broker_transport": "kvorum.integrations.celery:Transport",
            "beat_scheduler": "shop:Scheduler",
            "beat_max_loop_interval": 0.2,
            "kvorum_ttl": 2,
        }
        settings = {f"CELERY_{name.upper()}": value for name, value in (celery | changes).items()}
        settings |= {"INSTALLED_APPS": ["django_celery_beat"], "DATABASES": {"default": DATABASE}}
        lines = (f"{name} = {value!r}\n" for name, value in settings.items())
        (self.directory / "settings.py").write_text("".join(lines))

    def admin(self, *call: object) -> Any:
        self._admin = self._admin or self.machine.start("shop.py")
        print(json.dumps(call), file=self._admin.stdin, flush=True)
        return json.loads(read_line(self._admin))

    def start(self, command: str) -> subprocess.Popen[str]:
        with self.log.open("a") as log:
            words = f"-m celery -A shop {command} -l INFO".split()
            process = self.machine.start(*words, stdout=log, stderr=log, start_new_session=True)
        self.beats[process.pid] = process, command
        return process

    def read_journal(self, *kinds: str) -> list[list[Any]]:
        """Return the kind, the machine and the details of each event."""
        events = map(json.loads, (self.directory / "journal").read_text().split("\n")[:-1])
        return [event for event in events if event[0] in kinds]

    def wait_for_election(self) -> None:
        def is_complete() -> bool:
            roles = {pid: role for role, pid in self.read_journal("leads", "stands by")}
            now = Counter(roles.get(pid) for pid in self.beats)
            return now == Counter({"leads": 1, "stands by": len(self.beats) - 1})

        wait_for(is_complete, "one leader, with all other beats standing by")

    def list_runs(self, name: str) -> list[dict[str, Any]]:
        bodies = self.db.range(prefix="bodies/")
        messages = (json.loads(body.raw.partition(b"\n")[0])["headers"] for body in bodies)
        return [headers for headers in messages if headers["periodic_task_name"] == name]

    def wait_for_run(self, name: str) -> None:
        wait_for(lambda: bool(self.list_runs(name)), f"a run of {name}")

    def wait_until_disabled(self, name: str) -> None:
        wait_for(lambda: not self.admin("read", name, "enabled"), f"{name} to be disabled")


@pytest.fixture
def shop(machine: Machine, shared_server_kvorum: MemberProcess) -> Iterator[Shop]:
    shop = Shop(machine, shared_server_kvorum.endpoint)
    with closing(shop.db):
        yield shop
    print(shop.log.read_text()[-20_000:])


class Run:
    """Three machines, on which each fault hits the current leader."""

    def __init__(self, shop: Shop, rng: Random) -> None:
        self._shop, self._rng = shop, rng
        self._names = ["interval"]
        self._one_off_runs = Counter[str]()
        shop.admin("create", "interval", "interval")
        for command in COMMANDS:
            shop.start(command)
        shop.wait_for_election()

    def __call__(self, faults: list[Fault]) -> None:
        for number, fault in enumerate(faults):
            print(number, fault)
            name = self._choose_row(fault.kind, number)
            self._replace_leader(name, fault)
            self._shop.wait_for_run(name)
            if fault.kind in ONE_OFF_KINDS:
                self._shop.wait_until_disabled(name)
            self._edit_in_admin(number)
            self._check()
        self._stop_and_count()

    def _choose_row(self, kind: str, number: int) -> str:
        if kind == "interval":
            return kind
        used = [name for name in self._one_off_runs if name.startswith(kind)]
        return self._rng.choice([*used, f"{kind}-{number}"])

    def _make_due(self, name: str, kind: str) -> None:
        if name not in self._names:
            self._names.append(name)
            self._shop.admin("create", name, kind)
        elif kind in ONE_OFF_KINDS:
            self._shop.admin("enable", name)
        if kind in ONE_OFF_KINDS:
            self._one_off_runs[name] += 1

    def _replace_leader(self, name: str, fault: Fault) -> None:
        shop = self._shop
        earlier = len(shop.read_journal("trapped"))
        is_random = fault.step == "any moment"
        step, number = ("sending", 0) if is_random else (fault.step, fault.number.value)
        (shop.directory / "trap").write_text(str(number))
        (shop.directory / "trap").rename(shop.directory / f"trap {step} {name}")
        self._make_due(name, fault.kind)
        pid = wait_for(lambda: shop.read_journal("trapped")[earlier:] or None, "the trap")[0][1]
        process, command = shop.beats.pop(pid)
        if is_random:
            self._signal_at_random(process, fault.number)
        shop.wait_for_election()
        if fault.number == signal.SIGKILL:
            signal_worker(process, signal.SIGKILL)
            shop.start(command)
        else:
            shop.beats[pid] = process, command
            signal_worker(process, signal.SIGCONT)
        shop.wait_for_election()

    def _signal_at_random(self, process: subprocess.Popen[str], number: signal.Signals) -> None:
        time.sleep(self._rng.uniform(0, 1.5))
        # A process that is frozen with SQLite's only write lock would stop all others.
        with closing(sqlite3.connect(self._shop.directory / "shop.db", HANG_SECONDS)) as database:
            database.execute("BEGIN IMMEDIATE")
            signal_worker(process, number)
            time.sleep(0.2)

    def _edit_in_admin(self, number: int) -> None:
        self._shop.admin("edit", "interval", [number])

        def has_taken_effect() -> bool:
            runs = self._shop.list_runs("interval")
            return any(run["argsrepr"] == f"[{number}]" for run in runs)

        wait_for(has_taken_effect, "the change in the admin to take effect")

    def _check(self) -> None:
        for name in self._names:
            runs = Counter(run["previous"] for run in self._shop.list_runs(name))
            assert max(runs.values()) == 1, f"a due time of {name} was sent twice"
        for name, count in self._one_off_runs.items():
            assert len(self._shop.list_runs(name)) == count, f"{name} was lost or sent twice"
        leaders = set()
        for kind, pid, *details in self._shop.read_journal(
            "leads", "stands by", "trapped", "wrote"
        ):
            if kind == "leads":
                leaders.add(pid)
            elif kind == "wrote":
                assert pid in leaders, f"a beat that does not lead has written: {details}"
            elif details != [0]:
                leaders.discard(pid)

    def _stop_and_count(self) -> None:
        """A run that is counted without a message was lost."""
        shop = self._shop
        for process, _ in shop.beats.values():
            process.terminate()
        for process, _ in shop.beats.values():
            assert process.wait(HANG_SECONDS) == 0
        self._check()
        for name in set(self._names) - set(self._one_off_runs):
            assert shop.admin("read", name, "total_run_count") == len(shop.list_runs(name)), name
        for record in shop.db.range(prefix="beat/database_runs/"):
            assert record.lease, "a record never expires"
            assert record.key.split("/")[-2] not in self._one_off_runs


@pytest.mark.timeout(0)  # each wait has its own limit
@pytest.mark.parametrize(
    "count",
    [2, *(pytest.param(count, marks=pytest.mark.long) for count in (20, len(FAULTS)))],
)
def test_no_due_time_is_sent_twice(shop: Shop, seed: int, count: int) -> None:
    rng = Random(seed)
    Run(shop, rng)(rng.sample(FAULTS, count))


@pytest.mark.long
@pytest.mark.parametrize(
    ("bug", "fault", "message"),
    [
        ("records are not used", Fault("crontab", "saving", signal.SIGKILL), "sent twice"),
        ("records are not used", Fault("clocked", "saving", signal.SIGSTOP), "sent twice"),
        ("statements are not guarded", Fault("solar", "saving", signal.SIGSTOP), "has written"),
    ],
)
def test_planted_bug_is_found(shop: Shop, bug: str, fault: Fault, message: str) -> None:
    shop.machine.env["TEST_BEAT_BUG"] = bug
    with pytest.raises(AssertionError, match=message):
        Run(shop, Random(0))([fault])


def test_run_that_cannot_be_sent_is_retried_and_stops_no_other(shop: Shop) -> None:
    (refusal := shop.directory / "refuse once").touch()
    shop.admin("create", "once", "clocked")
    shop.start("beat")
    wait_for(lambda: bool(shop.read_journal("refused")), "the first attempt")
    shop.admin("create", "other", "crontab")
    shop.wait_for_run("other")
    assert shop.admin("read", "once", "enabled")
    refusal.unlink()
    shop.wait_until_disabled("once")
    assert len(shop.list_runs("once")) == 1


def test_plain_scheduler_with_another_broker_records_before_it_sends(shop: Shop) -> None:
    shop.write_settings(broker_url="memory://", broker_transport=None, beat_scheduler="django")
    choice = {"store": shop.url, "broker": False, "results": False}
    shop.machine.env["TEST_CONFIGURE"] = json.dumps(choice)
    (shop.directory / "trap saving once").write_text(str(signal.SIGKILL.value))
    shop.admin("create", "once", "clocked")
    assert shop.start("beat").wait(HANG_SECONDS) == -signal.SIGKILL
    shop.start("beat")
    shop.wait_until_disabled("once")
    assert [name for *_, name in shop.read_journal("published")] == ["once"]


def test_only_beat_stops_if_the_rows_would_never_be_sent(shop: Shop) -> None:
    shop.write_settings(beat_scheduler="kvorum")
    assert shop.start("beat").wait(HANG_SECONDS) == 1
    assert "kvorum_ignore_django_celery_beat" in shop.log.read_text()
    shop.log.write_text("")
    worker = shop.start(COMMANDS[-1])
    for text in ("kvorum_ignore_django_celery_beat", "ready."):
        wait_for(lambda text=text: text in shop.log.read_text(), text)
    assert worker.poll() is None
    assert not shop.read_journal("leads")
    shop.write_settings(beat_scheduler="kvorum", kvorum_ignore_django_celery_beat="true")
    shop.start("beat")
    wait_for(lambda: bool(shop.read_journal("leads")), "Kvorum's scheduler to lead")


def test_project_that_does_not_use_kvorum_gets_no_election(shop: Shop) -> None:
    shop.write_settings(broker_url="memory://", broker_transport=None)
    shop.admin("create", "interval", "interval")
    shop.start("beat")
    wait_for(lambda: bool(shop.read_journal("published")), "a run")
    assert not shop.read_journal("leads", "stands by")


def test_variables_alone_give_the_election(shop: Shop) -> None:
    shop.write_settings(broker_url="memory://", broker_transport=None, beat_scheduler="django")
    loader = "kvorum.integrations.celery:Loader"
    shop.machine.env |= {"CELERY_LOADER": loader, "CELERY_BROKER_URL": shop.url}
    shop.admin("create", "once", "clocked")
    for command in ("beat", COMMANDS[-1]):
        shop.start(command)
    shop.wait_for_election()
    shop.wait_until_disabled("once")
    assert len(shop.list_runs("once")) == 1
