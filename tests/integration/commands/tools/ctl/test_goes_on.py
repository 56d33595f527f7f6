"""Commands that go on until they are stopped: watches, locks, elections, mirrors."""

from __future__ import annotations

import re
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.binaries import Binaries
from tests.harness.member import Member, MemberFactory
from tests.harness.wait import wait_for

from .twins import QUICK_FLAGS, Printed, Running, run_ours


@pytest.fixture(scope="module")
def server(new_reference: Binaries, module_members: MemberFactory) -> Member:
    return module_members(new_reference.etcd, flags=QUICK_FLAGS).start()


@pytest.fixture(scope="module")
def other(new_reference: Binaries, module_members: MemberFactory) -> Member:
    return module_members(new_reference.etcd, flags=QUICK_FLAGS).start()


class Tools:
    """Both tools against one server."""

    def __init__(self, etcdctl: Path, server: Member) -> None:
        self.at = ["--endpoints", server.endpoint]
        self.both = (etcdctl, None)
        self.running: list[Running] = []

    def start(self, line: str, **environ: str) -> list[Running]:
        """A command that goes on, with each tool: etcdctl, kvorumctl."""
        return [self.begin(line, tool, **environ) for tool in self.both]

    def begin(self, line: str, tool: Path | None = None, **environ: str) -> Running:
        """One that goes on; ours, unless another tool is named."""
        self.running.append(Running([*self.at, *line.split()], etcdctl=tool, **environ))
        return self.running[-1]

    def do(self, line: str, given: bytes = b"") -> Printed:
        """A command that ends, with ours."""
        done = run_ours([*self.at, *line.split()], given, {})
        assert done.code == 0, done
        return done


@pytest.fixture
def tools(new_reference: Binaries, server: Member) -> Iterator[Tools]:
    made = Tools(new_reference.etcdctl, server)
    yield made
    for running in made.running:
        running.process.kill()


def revision(tools: Tools) -> int:
    found = re.search(rb'"revision":(\d+)', tools.do("get x -w json").out)
    assert found is not None
    return int(found.group(1))


@pytest.fixture(scope="module")
def history(new_reference: Binaries, server: Member) -> int:
    """The revision at which four changes begin, the last of them to the key w/end."""
    tools = Tools(new_reference.etcdctl, server)
    begun = revision(tools) + 1
    for line in ("put w/a 1", "put w/a 2", "del w/a", "put w/end end"):
        tools.do(line)
    return begun


END = {
    "json": b'"ZW5k"',
    "fields": b'"end"',
    "protobuf": b"*\x03end",
    "ETCD_WATCH_VALUE": b'\n"end"\n',
}
"""How the last change ends in each format; a line in others."""
LINES = (
    "-w simple",
    "-w json",
    "-w fields",
    "-w protobuf",
    "--prev-kv",
    "--prev-kv -w json",
    "--prev-kv -w fields",
    "--hex -w fields",
    "-- printenv ETCD_WATCH_EVENT_TYPE ETCD_WATCH_KEY ETCD_WATCH_VALUE",
)


def test_watches_print_the_same(tools: Tools, history: int) -> None:
    for some in (LINES[:5], LINES[5:]):
        pairs = [tools.start(f"watch w/ --prefix --rev {history} {line}") for line in some]
        for line, pair in zip(some, pairs, strict=True):
            for one in pair:
                one.wait_for(END.get(line.split()[-1], b"\nend\n"))
            theirs, ours = (one.stop() for one in pair)
            assert ours == theirs


def test_a_watch_on_history_that_is_gone(tools: Tools, history: int) -> None:
    tools.do(f"compaction {history}")
    for name in ("simple", "json", "fields"):
        theirs, ours = (one.end() for one in tools.start(f"watch w/a --rev 1 -w {name}"))
        assert (ours.out, ours.code) == (theirs.out, theirs.code)
        assert ours.error.splitlines()[-1] == theirs.error.splitlines()[-1]


def test_watches_that_standard_input_asks_for(tools: Tools, history: int) -> None:
    line = f'watch "w/end" --rev {history + 1}'
    pair = tools.start("watch -i")
    for one in pair:
        one.write(f"{line}\n{line} -- echo hi\n".encode())
        one.wait_for(b"hi\n")
        one.write(b"progress\n")
        one.wait_for(b"progress notify: ")
    theirs, ours = (one.end() for one in pair)
    assert ours.code == theirs.code == 3
    assert sorted(set(ours.out.splitlines())) == sorted(set(theirs.out.splitlines()))


@pytest.mark.parametrize(
    ("line", "begin", "environ"),
    [
        ("watch", b"end", {"ETCDCTL_WATCH_KEY": "w/end"}),
        ("watch", b"end", {"ETCDCTL_WATCH_KEY": "w/", "ETCDCTL_WATCH_RANGE_END": "w0"}),
    ],
)
def test_a_watch_takes_its_key_from_variables(
    tools: Tools, history: int, line: str, begin: bytes, environ: dict[str, str]
) -> None:
    pair = tools.start(f"{line} --rev {history + 3}", **environ)
    for one in pair:
        one.wait_for(begin)
    theirs, ours = (one.stop() for one in pair)
    assert ours == theirs


@pytest.mark.parametrize("name", ["simple", "json", "fields"])
def test_locks_and_elections_end_in_good_order(tools: Tools, name: str) -> None:
    """etcdctl has the lock, then we have it. What differs is in the key and its revisions."""
    for line in (f"lock l -w {name}", f"elect e p -w {name}"):
        theirs, ours = tools.start(line)
        first, second = theirs, ours
        wait_for(lambda both=(theirs, ours): any(one.out for one in both), "a holder")
        if ours.out:
            first, second = ours, theirs
        first.wait_for(b"\n")
        assert not second.out
        done = [first.stop()]
        second.wait_for(b"\n")
        done.append(second.stop(signal.SIGTERM))
        plain = {re.sub(rb'/[0-9a-f]+|\d+|"key":"[^"]+"', b"#", one.out) for one in done}
        assert len(plain) == 1, [one.out for one in done]
        assert [printed.code for printed in done] == [0, 0]
        key = line.split()[1]
        assert not tools.do(f"get {key}/ --prefix").out


@pytest.mark.parametrize("line", ["lock q", "elect q mine"])
def test_whose_wait_is_interrupted_does_not_have_it(tools: Tools, line: str) -> None:
    """Scripts go by the exit code."""
    holder = tools.begin(line)
    holder.wait_for(b"\n")
    for number in (signal.SIGINT, signal.SIGTERM):
        waiting = tools.start(line)
        wait_for(lambda: tools.do("get q/ --prefix --keys-only").out.count(b"q/") == 3, "a queue")
        theirs, ours = (one.stop(number) for one in waiting)
        assert ours == theirs
        assert ours.code == 1
    assert tools.do("get q/ --prefix --keys-only").out.count(b"q/") == 1
    holder.stop()


def test_who_leads_is_shown(tools: Tools) -> None:
    listeners = tools.start("elect f -l")
    for proposal in (b"first", b"second"):
        leader = tools.begin(f"elect f {proposal.decode()}")
        for one in (leader, *listeners):
            one.wait_for(proposal)
        leader.stop()
    theirs, ours = (one.stop() for one in listeners)
    assert ours == theirs


def test_a_lock_that_is_lost_ends_its_command(tools: Tools, tmp_path: Path) -> None:
    note = tmp_path / "note"
    note.write_text("it is held")
    running = tools.begin(f"lock m -- tail -f {note}")
    # Its key is there a moment earlier. If that goes before the lock is held, another one is made.
    running.wait_for(b"it is held")
    tools.do("del m/ --prefix")
    done = running.end()
    assert done.code == 1
    assert "was lost" in done.error


def test_a_lease_is_kept_alive(tools: Tools) -> None:
    lease = tools.do("lease grant 5").out.split()[1]
    pair = tools.start(f"lease keep-alive {lease.decode()}")
    for one in pair:
        one.wait_for(b"\n" if one is pair[0] else b")\nlease")  # the second time
    theirs, ours = (one.stop() for one in pair)
    assert ours.code == theirs.code == -signal.SIGINT
    assert ours.out.startswith(theirs.out.splitlines()[0])
    tools.do(f"lease revoke {lease.decode()}")


def test_a_backup_is_the_same(tools: Tools, tmp_path: Path, new_reference: Binaries) -> None:
    path = tmp_path / "backup.db"

    def save(tool: Path | None) -> tuple[bytes, int, bytes]:
        path.unlink(missing_ok=True)
        said = tools.begin(f"snapshot save {path}", tool).end().out
        command = [new_reference.etcdutl, "snapshot", "status", path, "-w", "json"]
        return said, path.stat().st_mode & 0o777, subprocess.check_output(command)

    theirs = save(new_reference.etcdctl)
    assert theirs[1] == 0o600
    while True:
        ours, later = save(None), save(new_reference.etcdctl)
        if later == theirs:  # no lease of an earlier test has ended meanwhile
            break
        theirs = later
    assert ours == theirs


@pytest.mark.parametrize(
    "flags",
    ["--dest-prefix x/", "--prefix w/ --dest-prefix x/", "--prefix w/ --no-dest-prefix"],
)
def test_mirrors_are_the_same(tools: Tools, other: Member, history: int, flags: str) -> None:
    there = ["--endpoints", other.endpoint]
    found = []
    for tool in tools.both:
        running = tools.begin(f"make-mirror {other.endpoint} {flags}", tool)
        wait_for(lambda: b"end\n" in get(there), "the copy")
        tools.do("put w/later x")
        wait_for(lambda: b"later\n" in get(there), "a change")
        tools.do("del w/later")
        wait_for(lambda: b"later\n" not in get(there), "a deletion")
        running.stop()
        found.append(get(there))
        assert run_ours([*there, "del", "", "--prefix"], b"", {}).code == 0
    assert found[0] == found[1]


def get(there: list[str]) -> bytes:
    return run_ours([*there, "get", "", "--prefix"], b"", {}).out
