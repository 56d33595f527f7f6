"""The short programs, one for each thing that the client does."""

from __future__ import annotations

import itertools
import re
from collections.abc import Callable

from kvorum import Client, Put
from tests.harness.programs import Program
from tests.harness.wait import wait_for

Run = Callable[..., Program]


def test_first_look(run: Run, db: Client) -> None:
    said = run("first_look.py").rest()
    assert said[0].startswith("dark ")
    assert said[1:] == ["serif", "config/theme dark", "1 1"]
    assert db.count(prefix="user/") == 10_000
    assert db.get("config/theme", default="").text == "light"
    assert db.count() == 10_001


def test_watch(run: Run, db: Client) -> None:
    program = run("watch.py")
    beats = itertools.count()

    def beat() -> bool:
        """It has to be watching before a change can be one that it must not miss."""
        db.put("config/beat", str(next(beats)))
        return program.has_output()

    wait_for(beat, "first change")
    db.put("other/theme", "dark")
    db.commit(*transaction())
    db.delete("config/theme")
    db.put("config/end", "")
    seen = list(itertools.takewhile(lambda line: line != "config/end ", iter(program.line, "")))
    told = [int(line.removeprefix("config/beat ")) for line in seen[:-3]]
    assert told == list(range(told[0], next(beats)))
    assert seen[-3:] == ["config/font serif", "config/theme dark", "config/theme was deleted"]
    program.interrupt()


def transaction() -> list[Put]:
    return [Put("config/font", "serif"), Put("config/theme", "dark")]


def test_transactions(run: Run, db: Client) -> None:
    assert run("transactions.py").rest() == []
    assert run("transactions.py").rest() == ["taken by ['ada']"]
    found = {entry.key: entry.text for entry in db.range()}
    assert found == {
        "account/ada": "-20",
        "account/bob": "20",
        "hits": "2",
        "seat/12": "ada",
        "user/ada": "active",
    }


def test_announce(run: Run, db: Client) -> None:
    program = run("announce.py")
    assert program.line() == "Serving. Press Enter to stop."
    found = db.get("service/web/1")
    assert found is not None
    assert found.text == "10.0.0.7:80"
    assert found.lease != 0
    program.answer("")
    program.rest()
    assert db.get("service/web/1") is None


def test_lock(run: Run, db: Client) -> None:
    with db.lock("jobs/nightly") as lock:
        program = run("lock.py")
        wait_for(lambda: db.count(prefix="jobs/nightly/") == 2, "another in the queue")
        assert not program.has_output()
    (said,) = program.rest()
    fence = int(said.rpartition(" ")[2])
    assert fence > lock.token
    assert {entry.key: entry.text for entry in db.range()} == {"jobs/last": "done"}


def test_lead(run: Run, db: Client) -> None:
    """The leaders are told of by the program that is for that."""
    leaders = run("leaders.py")
    assert leaders.line() == "nobody"
    leader = run("lead.py")
    assert leaders.line() == "host-7"
    assert leader.line() == "scheduling"
    leader.interrupt()
    with db.lead("scheduler", value="host-8"):
        assert list(iter(leaders.line, "host-8")) in ([], ["nobody"])
    assert leaders.line() == "nobody"
    leaders.interrupt()


def test_async_lead(run: Run, db: Client) -> None:
    """Its key is deleted: so an administrator takes the leadership away."""
    program = run("async_lead.py")
    assert program.line() == "scheduling"
    db.delete(prefix="scheduler/")
    assert program.rest()[-1] == "another host leads"


def test_mirror(run: Run, db: Client) -> None:
    """Two threads print, so that their lines may be mixed."""
    said, changes = re.subn(r"Change\(key='dark'.*\)", "", " ".join(run("mirror.py").rest()))
    assert changes == 1
    text, age = said.split()
    assert text == "on"
    assert float(age) >= 0
    assert db.get("flag/dark", default="").text == "on"


def test_settings(run: Run, db: Client) -> None:
    who, found = run("settings.py").rest()
    assert who.startswith("<Client of http://")
    assert who.endswith(", 'shop/'>")
    assert found == "yes"


def test_announce_news(run: Run, db: Client) -> None:
    with db.watch("service/web/1") as changes:
        program = run("announce_news.py")
        for text in ("ready", "busy", "stops soon"):
            entry = changes.wait(20).entry
            assert entry is not None
            assert entry.text == text
            program.answer({"ready": "busy", "busy": "stops soon"}.get(text, ""))
        assert changes.wait(20).entry is None
    program.rest()


def test_typed_values(run: Run, db: Client) -> None:
    whole, name, misfit = run("typed_values.py").rest()
    assert (whole, name) == ("User(name='Ada', age=37)", "Ada")
    assert misfit.startswith("the value of 'bob' does not match User: ")
    assert db.get("user/ada", default="").json() == {"name": "Ada", "age": 37}


def test_take_turns(run: Run, db: Client) -> None:
    assert sorted(run("take_turns.py").rest()) == [f"page {page}" for page in range(1, 6)]
    assert db.count() == 0


def test_mistakes(run: Run, db: Client) -> None:
    said = run("mistakes.py").rest()
    assert [line.partition(":")[0] for line in said] == [
        "TypeError",
        "TypeError",
        "ValueError",
        "ValueError",
        "Refused",
        "RuntimeError",
        "TypeError",
    ]
    assert db.count() == 0
