"""Test the longer examples, which are usable as standalone tools."""

from __future__ import annotations

import json
import signal
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import date
from pathlib import Path
from urllib.error import URLError
from urllib.request import urlopen

import pytest

from harness.example_process import ExampleProcess
from harness.free_ports import free_port
from harness.member_process import MemberProcess
from harness.polling import HANG_SECONDS, wait_for
from harness.server_binaries import EtcdBinaries
from harness.user_project import ROOT
from kvorum import AccessDenied, Client, Put

ExampleRunner = Callable[..., ExampleProcess]


def test_service_discovery(run_example: ExampleRunner) -> None:
    observer = run_example("service_discovery.py", "web")
    assert observer.read_line() == ""
    server = run_example(
        "service_discovery.py", "web", "10.0.0.7:80", "sh", "-c", "echo serves; read end"
    )
    assert server.read_line() == "serves"
    assert observer.read_line() == "10.0.0.7:80"
    second_server = run_example(
        "service_discovery.py", "web", "10.0.0.8:80", "sh", "-c", "read end"
    )
    assert observer.read_line() == "10.0.0.7:80 10.0.0.8:80"
    server.process.terminate()
    assert server.read_until_exit(code=256 - signal.SIGTERM) == []
    assert observer.read_line() == "10.0.0.8:80"
    second_server.write_line("")
    second_server.read_until_exit()
    assert observer.read_line() == ""
    observer.interrupt()


def test_config_reload(run_example: ExampleRunner, db: Client, tmp_path: Path) -> None:
    path = tmp_path / "web.json"
    db.put("config/web/port", "80")
    example = run_example("config_reload.py", "config/web/", path, "echo", "reloaded")
    assert example.read_line() == "reloaded"
    assert json.loads(path.read_text()) == {"port": "80"}
    db.put("config/mail/port", "25")
    db.commit(Put("config/web/port", "81"), Put("config/web/host", "a"))
    assert example.read_line() == "reloaded"
    assert json.loads(path.read_text()) == {"host": "a", "port": "81"}
    db.put("config/web/port", "81")  # An unchanged value does not trigger a reload.
    db.delete("config/web/host")
    assert example.read_line() == "reloaded"
    assert json.loads(path.read_text()) == {"port": "81"}
    # Let the command finish before interrupting the example. Python ignores a KeyboardInterrupt
    # that is raised in a finalizer, such as the finalizer of the command's Popen object.
    pid = example.process.pid
    children = Path(f"/proc/{pid}/task/{pid}/children")
    wait_for(lambda: not children.read_text(), "end of the command")
    example.interrupt()


def test_leader_loop(run_example: ExampleRunner, db: Client) -> None:
    """When the leader loses leadership, the command that it is running is terminated."""
    arguments = ("leader_loop.py", "cleaner", 60, "sh", "-c", "echo works; exec sleep 60")
    first = run_example(*arguments)
    assert [first.read_line(), first.read_line()] == ["this host leads", "works"]
    second = run_example(*arguments)
    wait_for(lambda: db.count(prefix="leader/cleaner/") == 2, "second candidate")
    leader, _ = sorted(db.range(prefix="leader/"), key=lambda entry: entry.create_revision)
    db.delete(leader.key)
    assert [second.read_line(), second.read_line()] == ["this host leads", "works"]
    wait_for(lambda: first.read_line() == "another host leads", "loss of leadership")
    second.interrupt()
    assert [first.read_line(), first.read_line()] == ["this host leads", "works"]
    first.interrupt()


def test_nightly_job(run_example: ExampleRunner, db: Client, tmp_path: Path) -> None:
    path = tmp_path / "fences"
    job = ("sh", "-c", f"echo $FENCE >> {path}")
    run_example(
        "nightly_job.py", "report", "sh", "-c", f"echo $FENCE >> {path}; exit 3"
    ).read_until_exit(code=3)
    assert db.get("job/report/done") is None
    for example in [run_example("nightly_job.py", "report", *job) for _ in range(2)]:
        assert example.read_until_exit() == []
    failed_token, succeeded_token = map(int, path.read_text().split())
    assert failed_token < succeeded_token
    assert db.get("job/report/done", default="").text == date.today().isoformat()


def test_work_queue(run_example: ExampleRunner, db: Client) -> None:
    run_example("work_queue.py", "photos", "put", "1", "bad", "3").read_until_exit()
    command = ("sh", "-c", 'echo "$1"; test "$1" != bad', "sh")
    worker = run_example("work_queue.py", "photos", "work", *command)
    assert sorted(worker.read_line() for _ in range(5)) == ["1", "3", "bad", "bad", "bad"]
    assert "has set aside the job" in worker.read_line()
    while not worker.read_line().startswith("subprocess.CalledProcessError"):
        pass
    run_example("work_queue.py", "photos", "retry").read_until_exit()
    assert worker.read_line() == "bad"
    worker.interrupt()


def test_feature_flags(run_example: ExampleRunner, db: Client) -> None:
    port = free_port()
    db.put("flag/dark", "20%")
    run_example("feature_flags.py", port)

    def get_flag(flag: str, user: str) -> str | None:
        try:
            with urlopen(
                f"http://127.0.0.1:{port}/{flag}?user={user}", timeout=HANG_SECONDS
            ) as response:
                return str(response.read(), "ascii")
        except URLError:
            return None  # the server is not listening yet

    def get_enabled_users() -> set[int]:
        return {user for user in range(50) if get_flag("dark", str(user)) == "on"}

    assert wait_for(lambda: get_flag("other", "ada"), "response") == "off"
    few = get_enabled_users()
    assert 2 < len(few) < 20
    db.commit(Put("flag/dark", "60%"), Put("flag/all", "on"), Put("flag/some", "ada bob"))
    wait_for(lambda: get_flag("all", "") == "on", "flag update")
    many = get_enabled_users()
    assert few < many
    assert 20 < len(many) < 45
    assert [get_flag("some", user) for user in ("ada", "bob", "eve")] == ["on", "on", "off"]


def test_rate_limit(run_example: ExampleRunner) -> None:
    arguments = ("rate_limit.py", "mails", 2, 3600, "echo", "sent")
    assert [run_example(*arguments).read_until_exit() for _ in range(2)] == [["sent"]] * 2
    assert run_example(*arguments).read_until_exit(code=75) == []
    assert run_example("rate_limit.py", "letters", *arguments[2:]).read_until_exit() == ["sent"]


def test_import_csv(run_example: ExampleRunner, db: Client, tmp_path: Path) -> None:
    path = tmp_path / "users.csv"
    path.write_text("name,town\nada,London\nbob,Rome\n")
    output = run_example("import_csv.py", path, "user/").read_until_exit()
    assert output == ["2 written, 0 unchanged, 0 not in the file"]
    path.write_text("name,town\nada,London\neve,Oslo\n")
    output = run_example("import_csv.py", path, "user/").read_until_exit()
    assert output == ["1 written, 1 unchanged, 1 not in the file"]
    assert {entry.key: entry.json()["town"] for entry in db.range()} == {
        "user/ada": "London",
        "user/bob": "Rome",
        "user/eve": "Oslo",
    }
    assert db.get("user/ada", default="").version == 1


def test_backup(
    run_example: ExampleRunner, db: Client, tmp_path: Path, etcd35: EtcdBinaries
) -> None:
    for year in (2000, 2001):
        (tmp_path / f"{year}0101-000000.db").write_text("old")
    revision = db.put("a", "1")
    (output,) = run_example("backup.py", tmp_path, 2).read_until_exit()
    old, new = sorted(tmp_path.iterdir())
    assert old.name == "20010101-000000.db"
    assert output.startswith(f"{new}: {new.stat().st_size} bytes, revision {revision}")
    command = [etcd35.etcdutl, "snapshot", "status", new, "--write-out=json"]
    snapshot_status = json.loads(subprocess.run(command, capture_output=True, check=True).stdout)
    assert snapshot_status["revision"] == revision


@contextmanager
def reset_auth_on_exit(endpoint: str, output: list[str]) -> Iterator[None]:
    """Disable authentication and delete all users and roles on exit, because the other tests share
    the server."""
    try:
        yield
    finally:
        user, password = output[-1].removeprefix("ETCDCTL_USER=").split(":")
        with Client(endpoint, user=user, password=password) as root:
            root.auth.disable()
            for name in root.auth.users():
                root.auth.delete_user(name)
            for name in root.auth.roles():
                root.auth.delete_role(name)


def test_add_user(run_example: ExampleRunner, store: MemberProcess) -> None:
    output = run_example("add_user.py", "shop", "config/shop/").read_until_exit()
    with reset_auth_on_exit(store.endpoint, output):
        assert [line.split(":")[0] for line in output] == ["ETCDCTL_USER=shop", "ETCDCTL_USER=root"]
        second_run = run_example(
            "add_user.py", "mail", "config/mail/", ETCDCTL_USER=output[1].split("=")[1]
        )
        output.insert(1, *second_run.read_until_exit())
        for line, name in zip(output[:2], ("shop", "mail"), strict=True):
            password = line.split(":")[1]
            with Client(store.endpoint, user=name, password=password) as db:
                db.put(f"config/{name}/port", "80")
                with pytest.raises(AccessDenied):
                    db.get("config/other/port")
        with Client(store.endpoint) as anonymous, pytest.raises(AccessDenied):
            anonymous.get("config/shop/port")


def test_every_example_is_tested_documented_and_short() -> None:
    """Each example must have a test, a docstring, and fewer than 50 lines."""
    examples = ROOT / "examples"
    tests = "".join(path.read_text() for path in Path(__file__).parent.glob("test_*.py"))
    for path in examples.glob("*.py"):
        assert f'"{path.name}"' in tests
        text = path.read_text()
        assert text.startswith('"""')
        assert text.count("\n") < 50
