"""``kvorumctl queues NAME --list``, ``--delete`` and ``--retry``."""

from __future__ import annotations

import json
import shlex
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any

import pytest

from harness.member_process import MemberProcess
from harness.polling import HANG_SECONDS, wait_for
from harness.server_fixtures import (  # noqa: F401 - fixtures
    shared_server_etcd35,
    shared_server_factory,
)
from kvorum import Client, Delete, Put
from kvorum._cli.ctl.main import main
from kvorum._toolkit.task_queue.messages import Message
from kvorum._toolkit.task_queue.publisher import Publisher
from kvorum.recipes import Queue
from kvorum.testing import Factory, Member

pytestmark = pytest.mark.realtime

Run = Callable[..., tuple[int, str]]


@pytest.fixture(scope="module")
def member(kvorum_factory: Factory) -> Iterator[Member]:
    with kvorum_factory.member() as member:
        yield member


@pytest.fixture
def db(member: Member) -> Iterator[Client]:
    with Client(member.url, timeout=HANG_SECONDS) as db:
        yield db


@pytest.fixture
def run_at(capfd: pytest.CaptureFixture[str]) -> Run:
    def run(url: str, *arguments: str) -> tuple[int, str]:
        timeout = f"--command-timeout={HANG_SECONDS}s"
        code = main([f"--endpoints={url}", timeout, "queues", *arguments])
        return code, "".join(capfd.readouterr())

    return run


@pytest.fixture
def run(run_at: Run, member: Member) -> Run:
    return partial(run_at, member.url)


def send(db: Client, prefix: str, queue: str, *ids: str, text: str = "mail") -> None:
    heads = ({"headers": {"task": text, "id": id, "argsrepr": f"({text})"}} for id in ids)
    messages = [Message(queue, json.dumps(head).encode() + b"\n") for head in heads]
    Publisher(db.namespace(prefix)).publish(messages, is_accepted_work=False)


def list_items(run: Run, *arguments: str) -> list[dict[str, Any]]:
    code, output = run(*arguments, "--list", "-w", "json")
    assert not code, output
    return list(json.loads(output)["items"])


def test_tasks(db: Client, run: Run) -> None:
    send(db, "celery/", "list", "a", "b", text="\x1b[2J\n")
    code, output = run("list", "--list", "--limit=1", "--arguments")
    assert (code, "\x1b" in output, output.count("[2J\\")) == (0, False, 2)
    (second,) = list_items(run, "list", *shlex.split(output.partition("add:")[2]))
    assert (second["id"], second["state"], second["arguments"]) == ("b", "waiting", None)
    assert "has not set aside a task" in run("list", "--retry", "b")[1]
    key = f"celery/{second['key']}"
    db.commit(Delete(key), Put(key.replace("queues/", "aside/"), ""))
    assert run("list", "--retry", "b") == (0, "The task is back in its queue.\n")
    assert "may keep waiting" in run("list", "--delete", "a")[1]
    assert run("list", "--delete", "a") == (
        1,
        "Error: the queue 'list' has no task with the ID 'a'\n",
    )
    assert [(one["id"], one["attempts"]) for one in list_items(run, "list")] == [("b", 1)]
    wait_for(lambda: "Celery" in run("list")[1], "the table of queues")


def test_json_has_no_control_codes(db: Client, run: Run) -> None:
    name = "\x1b\x7f\x9b2J\u202e"
    send(db, "celery/", "codes", "a", text=name)
    output = run("codes", "--list", "--arguments", "-w", "json")[1]
    assert output.rstrip("\n").isprintable()
    assert json.loads(output)["items"][0]["name"] == name


def test_jobs(db: Client, run: Run) -> None:
    queue = Queue(db, "mails", max_attempts=1)
    id = queue.put("ada")
    with suppress(KeyError), queue.take():
        assert run("mails", "--delete", id)[1].startswith(f"Error: the job '{id}' is running")
        raise KeyError
    assert [one["state"] for one in list_items(run, "mails")] == ["set aside"]
    assert json.loads(run("mails", "--retry", id, "-w", "json")[1]) == {"retried": id}
    wait_for(lambda: list_items(run, "mails")[0]["age"] is not None, "the age")
    assert run("mails", "--delete", id) == (0, "Deleted the job.\n")


def test_the_same_name_below_several_prefixes(db: Client, run: Run) -> None:
    send(db, "shop/celery/", "twice", "a")
    Queue(db, "twice").put("")
    choices = "Choose one: --prefix shop/celery/, --prefix twice/"
    wait_for(lambda: choices in run("twice", "--list")[1], "both queues")
    assert choices in run("twice", "--delete", "a")[1]
    assert [one["id"] for one in list_items(run, "twice", "--prefix", "shop/celery")] == ["a"]
    assert [one["name"] for one in list_items(run, "twice", "--prefix", "twice/")] == [""]


def test_bad_input(db: Client, run: Run) -> None:
    Queue(db, "q").put("")
    for line, message in {
        "nothing --list": "found no tasks or jobs in a queue named 'nothing'",
        "q --list --prefix other/": "found no tasks or jobs",
        "--list": "requires the name of one queue",
        "'' --list": "name of the queue is empty",
        "q --delete ''": "id must",
        "q --list --delete a": "specify one of",
        "q --list --metrics": "specify one of",
        "q --arguments": "specify one of",
        "q --delete a --limit 1": "--limit requires --list",
        "q --list --limit 0": "limit must",
        "q --list --start 2": "not the start of a page",
    }.items():
        code, output = run(*shlex.split(line))
        assert code, line
        assert message in output, line


def test_roles_apply(kvorum_factory: Factory, run_at: Run) -> None:
    with kvorum_factory.member(bcrypt_cost=4) as member, Client(member.url) as db:
        for prefix in "own/", "read/", "secret/":
            send(db, prefix, "q", "a")
        for name in "root", "dev":
            db.auth.add_user(name, password=name)
            db.auth.add_role(name)
            db.auth.grant_role(name, name)
        db.auth.grant_permission("dev", "readwrite", prefix="own/")
        db.auth.grant_permission("dev", "read", prefix="read/")
        db.auth.enable()
        run = partial(run_at, member.url, "--user=dev:dev", "q")
        assert run("--list")[1].endswith("Choose one: --prefix own/, --prefix read/\n")
        assert "permission denied" in run("--list", "--prefix=secret/")[1]
        assert "permission denied" in run("--delete=a", "--prefix=read/")[1]
        assert len(list_items(run, "--prefix=read/")) == 1
        assert run("--delete=a", "--prefix=own/")[0] == 0


def test_celery_is_not_imported(db: Client, member: Member) -> None:
    send(db, "celery/", "plain", "a")
    program = (
        "import sys; sys.modules['celery'] = sys.modules['kombu'] = None;"
        "from kvorum._cli.ctl.main import main; sys.exit(main())"
    )
    arguments = f"--endpoints={member.url}", "queues", "plain", "--list"
    assert b"mail" in subprocess.check_output([sys.executable, "-c", program, *arguments])


def test_etcd(shared_server_etcd35: MemberProcess, run_at: Run) -> None:  # noqa: F811
    run = partial(run_at, shared_server_etcd35.endpoint)
    with Client(shared_server_etcd35.endpoint) as db:
        send(db, "celery/", "listed-tasks", "a")
        id = Queue(db, "listed-jobs").put("")
    assert [one["age"] for one in list_items(run, "listed-jobs")] == [None]
    assert run("listed-jobs", "--delete", id)[0] == run("listed-tasks", "--delete", "a")[0] == 0
