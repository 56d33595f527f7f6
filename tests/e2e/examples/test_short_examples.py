"""Test the short examples, each of which demonstrates one client feature."""

from __future__ import annotations

import itertools
import re
from collections.abc import Callable

from harness.example_process import ExampleProcess
from harness.polling import HANG_SECONDS, wait_for
from kvorum import Client, Put

ExampleRunner = Callable[..., ExampleProcess]


def test_kv_basics(run_example: ExampleRunner, db: Client) -> None:
    output = run_example("kv_basics.py").read_until_exit()
    assert output[0].startswith("dark ")
    assert output[1:] == ["serif", "config/theme dark", "1 1"]
    assert db.count(prefix="user/") == 10_000
    assert db.get("config/theme", default="").text == "light"
    assert db.count() == 10_001


def test_watch(run_example: ExampleRunner, db: Client) -> None:
    example = run_example("watch.py")
    counter = itertools.count()

    def put_and_check_output() -> bool:
        """Write a key, and return whether the example has started to report changes."""
        db.put("config/beat", str(next(counter)))
        return example.has_output()

    wait_for(put_and_check_output, "first change")
    db.put("other/theme", "dark")
    db.commit(*make_config_puts())
    db.delete("config/theme")
    db.put("config/end", "")
    lines = list(
        itertools.takewhile(lambda line: line != "config/end ", iter(example.read_line, ""))
    )
    reported = [int(line.removeprefix("config/beat ")) for line in lines[:-3]]
    assert reported == list(range(reported[0], next(counter)))
    assert lines[-3:] == ["config/font serif", "config/theme dark", "config/theme was deleted"]
    example.interrupt()


def make_config_puts() -> list[Put]:
    return [Put("config/font", "serif"), Put("config/theme", "dark")]


def test_transactions(run_example: ExampleRunner, db: Client) -> None:
    assert run_example("transactions.py").read_until_exit() == []
    assert run_example("transactions.py").read_until_exit() == ["taken by ['ada']"]
    values = {entry.key: entry.text for entry in db.range()}
    assert values == {
        "account/ada": "-20",
        "account/bob": "20",
        "hits": "2",
        "seat/12": "ada",
        "user/ada": "active",
    }


def test_announce_service(run_example: ExampleRunner, db: Client) -> None:
    example = run_example("announce_service.py")
    assert example.read_line() == "Serving. Press Enter to stop."
    entry = db.get("service/web/1")
    assert entry is not None
    assert entry.text == "10.0.0.7:80"
    assert entry.lease != 0
    example.write_line("")
    example.read_until_exit()
    assert db.get("service/web/1") is None


def test_lock(run_example: ExampleRunner, db: Client) -> None:
    with db.lock("jobs/nightly") as lock:
        example = run_example("lock.py")
        wait_for(lambda: db.count(prefix="jobs/nightly/") == 2, "second lock candidate")
        assert not example.has_output()
    (output,) = example.read_until_exit()
    fence = int(output.rpartition(" ")[2])
    assert fence > lock.token
    assert {entry.key: entry.text for entry in db.range()} == {"jobs/last": "done"}


def test_leader_election(run_example: ExampleRunner, db: Client) -> None:
    """observe_leader.py reports each change of leader."""
    leaders = run_example("observe_leader.py")
    assert leaders.read_line() == "nobody"
    leader = run_example("leader_election.py")
    assert leaders.read_line() == "host-7"
    assert leader.read_line() == "scheduling"
    leader.interrupt()
    with db.lead("scheduler", value="host-8"):
        assert list(iter(leaders.read_line, "host-8")) in ([], ["nobody"])
    assert leaders.read_line() == "nobody"
    leaders.interrupt()


def test_async_leader_election(run_example: ExampleRunner, db: Client) -> None:
    """An administrator can revoke leadership by deleting the leader's key."""
    example = run_example("async_leader_election.py")
    assert example.read_line() == "scheduling"
    db.delete(prefix="scheduler/")
    assert example.read_until_exit()[-1] == "another host leads"


def test_mirror(run_example: ExampleRunner, db: Client) -> None:
    """The example prints from two threads, so its lines may be interleaved."""
    output, changes = re.subn(
        r"WatchEvent\(key='dark'.*\)", "", " ".join(run_example("mirror.py").read_until_exit())
    )
    assert changes == 1
    text, age = output.split()
    assert text == "on"
    assert float(age) >= 0
    assert db.get("flag/dark", default="").text == "on"


def test_connection_url(run_example: ExampleRunner, db: Client) -> None:
    client_repr, value = run_example("connection_url.py").read_until_exit()
    assert client_repr.startswith("<Client of http://")
    assert client_repr.endswith(", 'shop/'>")
    assert value == "yes"


def test_announce_service_status(run_example: ExampleRunner, db: Client) -> None:
    with db.watch("service/web/1") as changes:
        example = run_example("announce_service_status.py")
        for text in ("ready", "busy", "stops soon"):
            entry = changes.wait(HANG_SECONDS).entry
            assert entry is not None
            assert entry.text == text
            example.write_line({"ready": "busy", "busy": "stops soon"}.get(text, ""))
        assert changes.wait(HANG_SECONDS).entry is None
    example.read_until_exit()


def test_typed_values(run_example: ExampleRunner, db: Client) -> None:
    user, name, error = run_example("typed_values.py").read_until_exit()
    assert (user, name) == ("User(name='Ada', age=37)", "Ada")
    assert error.startswith("the value of 'bob' does not match User: ")
    assert db.get("user/ada", default="").json() == {"name": "Ada", "age": 37}


def test_lock_and_semaphore(run_example: ExampleRunner, db: Client) -> None:
    assert sorted(run_example("lock_and_semaphore.py").read_until_exit()) == [
        f"page {page}" for page in range(1, 6)
    ]
    assert db.count() == 0


def test_common_mistakes(run_example: ExampleRunner, db: Client) -> None:
    output = run_example("common_mistakes.py").read_until_exit()
    assert [line.partition(":")[0] for line in output] == [
        "TypeError",
        "TypeError",
        "ValueError",
        "ValueError",
        "InvalidRequest",
        "TypeError",
    ]
    assert db.count() == 0
