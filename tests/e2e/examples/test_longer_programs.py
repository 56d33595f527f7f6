"""The longer programs, which are of use as they stand."""

from __future__ import annotations

import json
import re
import signal
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import date
from pathlib import Path
from urllib.error import URLError
from urllib.request import urlopen

import pytest

from kvorum import Client, Denied, Put
from kvorum.recipes import Queue
from tests.harness.binaries import Binaries
from tests.harness.member import Member
from tests.harness.ports import free_port
from tests.harness.programs import Program
from tests.harness.project import ROOT
from tests.harness.wait import wait_for

Run = Callable[..., Program]


def test_service_discovery(run: Run) -> None:
    followed = run("service_discovery.py", "web")
    assert followed.line() == ""
    server = run("service_discovery.py", "web", "10.0.0.7:80", "sh", "-c", "echo serves; read end")
    assert server.line() == "serves"
    assert followed.line() == "10.0.0.7:80"
    another = run("service_discovery.py", "web", "10.0.0.8:80", "sh", "-c", "read end")
    assert followed.line() == "10.0.0.7:80 10.0.0.8:80"
    server.process.terminate()
    assert server.rest(code=256 - signal.SIGTERM) == []
    assert followed.line() == "10.0.0.8:80"
    another.answer("")
    another.rest()
    assert followed.line() == ""
    followed.interrupt()


def test_config_reload(run: Run, db: Client, tmp_path: Path) -> None:
    path = tmp_path / "web.json"
    db.put("config/web/port", "80")
    program = run("config_reload.py", "config/web/", path, "echo", "reloaded")
    assert program.line() == "reloaded"
    assert json.loads(path.read_text()) == {"port": "80"}
    db.put("config/mail/port", "25")
    db.commit(Put("config/web/port", "81"), Put("config/web/host", "a"))
    assert program.line() == "reloaded"
    assert json.loads(path.read_text()) == {"host": "a", "port": "81"}
    db.put("config/web/port", "81")  # nothing new
    db.delete("config/web/host")
    assert program.line() == "reloaded"
    assert json.loads(path.read_text()) == {"port": "81"}
    # Python ignores a KeyboardInterrupt in a finalizer, such as that of the command's Popen.
    pid = program.process.pid
    children = Path(f"/proc/{pid}/task/{pid}/children")
    wait_for(lambda: not children.read_text(), "end of the command")
    program.interrupt()


def test_leader_loop(run: Run, db: Client) -> None:
    """One that works all the time loses the leadership: its work is ended."""
    arguments = ("leader_loop.py", "cleaner", 60, "sh", "-c", "echo works; exec sleep 60")
    first = run(*arguments)
    assert [first.line(), first.line()] == ["this host leads", "works"]
    second = run(*arguments)
    wait_for(lambda: db.count(prefix="leader/cleaner/") == 2, "another in the line")
    leader, _ = sorted(db.range(prefix="leader/"), key=lambda entry: entry.create_revision)
    db.delete(leader.key)
    assert [second.line(), second.line()] == ["this host leads", "works"]
    wait_for(lambda: first.line() == "another host leads", "end of the first one's work")
    second.interrupt()
    assert [first.line(), first.line()] == ["this host leads", "works"]
    first.interrupt()


def test_nightly_job(run: Run, db: Client, tmp_path: Path) -> None:
    path = tmp_path / "fences"
    job = ("sh", "-c", f"echo $FENCE >> {path}")
    run("nightly_job.py", "report", "sh", "-c", f"echo $FENCE >> {path}; exit 3").rest(code=3)
    assert db.get("job/report/done") is None
    for program in [run("nightly_job.py", "report", *job) for _ in range(2)]:
        assert program.rest() == []
    failed, done = map(int, path.read_text().split())
    assert failed < done
    assert db.get("job/report/done", default="").text == date.today().isoformat()


def test_work_queue(run: Run, db: Client) -> None:
    run("work_queue.py", "photos", "put", "1", "bad", "3").rest()
    command = ("sh", "-c", 'test "$1" != bad && echo "$1 is done"', "sh")
    worker = run("work_queue.py", "photos", "work", *command)
    assert worker.line() == "1 is done"
    for _ in range(3):
        assert re.search(r"'bad'\]'? returned non-zero", worker.line())
    assert worker.line() == "3 is done"
    wait_for(lambda: Queue(db, "queue/photos").count() == 0, "end of the last job")
    with Queue(db, "failed/photos").take(timeout=0) as job:
        assert job.text == "bad"
    worker.interrupt()


def test_feature_flags(run: Run, db: Client) -> None:
    port = free_port()
    db.put("flag/dark", "20%")
    run("feature_flags.py", port)

    def answer(flag: str, user: str) -> str | None:
        try:
            with urlopen(f"http://127.0.0.1:{port}/{flag}?user={user}", timeout=10) as found:
                return str(found.read(), "ascii")
        except URLError:
            return None  # it does not listen yet

    def users() -> set[int]:
        return {user for user in range(50) if answer("dark", str(user)) == "on"}

    assert wait_for(lambda: answer("other", "ada"), "answer") == "off"
    few = users()
    assert 2 < len(few) < 20
    db.commit(Put("flag/dark", "60%"), Put("flag/all", "on"), Put("flag/some", "ada bob"))
    wait_for(lambda: answer("all", "") == "on", "news")
    many = users()
    assert few < many
    assert 20 < len(many) < 45
    assert [answer("some", user) for user in ("ada", "bob", "eve")] == ["on", "on", "off"]


def test_rate_limit(run: Run) -> None:
    arguments = ("rate_limit.py", "mails", 2, 3600, "echo", "sent")
    assert [run(*arguments).rest() for _ in range(2)] == [["sent"]] * 2
    assert run(*arguments).rest(code=75) == []
    assert run("rate_limit.py", "letters", *arguments[2:]).rest() == ["sent"]


def test_import_csv(run: Run, db: Client, tmp_path: Path) -> None:
    path = tmp_path / "users.csv"
    path.write_text("name,town\nada,London\nbob,Rome\n")
    said = run("import_csv.py", path, "user/").rest()
    assert said == ["2 written, 0 unchanged, 0 not in the file"]
    path.write_text("name,town\nada,London\neve,Oslo\n")
    said = run("import_csv.py", path, "user/").rest()
    assert said == ["1 written, 1 unchanged, 1 not in the file"]
    assert {entry.key: entry.json()["town"] for entry in db.range()} == {
        "user/ada": "London",
        "user/bob": "Rome",
        "user/eve": "Oslo",
    }
    assert db.get("user/ada", default="").version == 1


def test_backup(run: Run, db: Client, tmp_path: Path, reference: Binaries) -> None:
    for year in (2000, 2001):
        (tmp_path / f"{year}0101-000000.db").write_text("old")
    revision = db.put("a", "1")
    (said,) = run("backup.py", tmp_path, 2).rest()
    old, new = sorted(tmp_path.iterdir())
    assert old.name == "20010101-000000.db"
    assert said.startswith(f"{new}: {new.stat().st_size} bytes, revision {revision}")
    status = [reference.etcdutl, "snapshot", "status", new, "--write-out=json"]
    found = json.loads(subprocess.run(status, capture_output=True, check=True).stdout)
    assert found["revision"] == revision


@contextmanager
def users_end(endpoint: str, said: list[str]) -> Iterator[None]:
    """The other tests have no users."""
    try:
        yield
    finally:
        user, password = said[-1].removeprefix("ETCDCTL_USER=").split(":")
        with Client(endpoint, user=user, password=password) as root:
            root.auth.disable()
            for name in root.auth.users():
                root.auth.delete_user(name)
            for name in root.auth.roles():
                root.auth.delete_role(name)


def test_add_user(run: Run, store: Member) -> None:
    said = run("add_user.py", "shop", "config/shop/").rest()
    with users_end(store.endpoint, said):
        assert [line.split(":")[0] for line in said] == ["ETCDCTL_USER=shop", "ETCDCTL_USER=root"]
        later = run("add_user.py", "mail", "config/mail/", ETCDCTL_USER=said[1].split("=")[1])
        said.insert(1, *later.rest())
        for line, name in zip(said[:2], ("shop", "mail"), strict=True):
            password = line.split(":")[1]
            with Client(store.endpoint, user=name, password=password) as db:
                db.put(f"config/{name}/port", "80")
                with pytest.raises(Denied):
                    db.get("config/other/port")
        with Client(store.endpoint) as nobody, pytest.raises(Denied):
            nobody.get("config/shop/port")


def test_each_program_is_tried() -> None:
    """And says what it is for, within 50 lines."""
    examples = ROOT / "examples"
    tests = "".join(path.read_text() for path in Path(__file__).parent.glob("test_*.py"))
    for path in examples.glob("*.py"):
        assert f'"{path.name}"' in tests
        text = path.read_text()
        assert text.startswith('"""')
        assert text.count("\n") < 50
