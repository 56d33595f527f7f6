"""Tests for commands that run until they are stopped: watches, locks, elections and mirrors."""

from __future__ import annotations

import re
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.member_process import MemberFactory, MemberProcess
from harness.polling import wait_for
from harness.server_binaries import EtcdBinaries
from tests.integration.cli.ctl.etcdctl_comparison import (
    FAST_SERVER_FLAGS,
    CommandResult,
    RunningCommand,
    run_kvorumctl,
)


@pytest.fixture(scope="module")
def server(etcd37: EtcdBinaries, module_members: MemberFactory) -> MemberProcess:
    return module_members(etcd37.etcd, flags=FAST_SERVER_FLAGS).start()


@pytest.fixture(scope="module")
def destination(etcd37: EtcdBinaries, module_members: MemberFactory) -> MemberProcess:
    return module_members(etcd37.etcd, flags=FAST_SERVER_FLAGS).start()


class EtcdctlAndKvorumctlRunner:
    """Runs etcdctl and kvorumctl against the same server."""

    def __init__(self, etcdctl: Path, server: MemberProcess) -> None:
        self.endpoint_args = ["--endpoints", server.endpoint]
        self.both_tools = (etcdctl, None)
        self.running: list[RunningCommand] = []

    def start_both(self, line: str, **environ: str) -> list[RunningCommand]:
        """Start a long-running command with etcdctl and kvorumctl, in that order."""
        return [self.start_command(line, tool, **environ) for tool in self.both_tools]

    def start_command(self, line: str, tool: Path | None = None, **environ: str) -> RunningCommand:
        """Start a long-running command with `tool`, which defaults to kvorumctl."""
        self.running.append(
            RunningCommand([*self.endpoint_args, *line.split()], etcdctl=tool, **environ)
        )
        return self.running[-1]

    def run_command(self, line: str, stdin: bytes = b"") -> CommandResult:
        """Run a kvorumctl command to completion, and check that it succeeds."""
        result = run_kvorumctl([*self.endpoint_args, *line.split()], stdin, {})
        assert result.code == 0, result
        return result


@pytest.fixture
def runner(etcd37: EtcdBinaries, server: MemberProcess) -> Iterator[EtcdctlAndKvorumctlRunner]:
    ctl_runner = EtcdctlAndKvorumctlRunner(etcd37.etcdctl, server)
    yield ctl_runner
    for command in ctl_runner.running:
        command.process.kill()


def get_current_revision(runner: EtcdctlAndKvorumctlRunner) -> int:
    match = re.search(rb'"revision":(\d+)', runner.run_command("get x -w json").out)
    assert match is not None
    return int(match.group(1))


@pytest.fixture(scope="module")
def start_revision(etcd37: EtcdBinaries, server: MemberProcess) -> int:
    """Make four changes, and return the revision of the first. The last change writes the key
    ``w/end``."""
    runner = EtcdctlAndKvorumctlRunner(etcd37.etcdctl, server)
    first_revision = get_current_revision(runner) + 1
    for line in ("put w/a 1", "put w/a 2", "del w/a", "put w/end end"):
        runner.run_command(line)
    return first_revision


LAST_EVENT_MARKERS = {
    "json": b'"ZW5k"',
    "fields": b'"end"',
    "protobuf": b"*\x03end",
    "ETCD_WATCH_VALUE": b'\n"end"\n',
}
"""Maps an output format to the text that shows that the last event has been printed. For all other
formats, that text is the line "end"."""
WATCH_OPTIONS = (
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


def test_watch_output_matches_etcdctl(
    runner: EtcdctlAndKvorumctlRunner, start_revision: int
) -> None:
    for batch in (WATCH_OPTIONS[:5], WATCH_OPTIONS[5:]):
        pairs = [
            runner.start_both(f"watch w/ --prefix --rev {start_revision} {line}") for line in batch
        ]
        for line, pair in zip(batch, pairs, strict=True):
            for command in pair:
                command.wait_for_output(LAST_EVENT_MARKERS.get(line.split()[-1], b"\nend\n"))
            expected, actual = (command.stop() for command in pair)
            assert actual == expected


def test_watch_from_compacted_revision_matches_etcdctl(
    runner: EtcdctlAndKvorumctlRunner, start_revision: int
) -> None:
    runner.run_command(f"compaction {start_revision}")
    for output_format in ("simple", "json", "fields"):
        expected, actual = (
            command.wait_for_exit()
            for command in runner.start_both(f"watch w/a --rev 1 -w {output_format}")
        )
        assert (actual.out, actual.code) == (expected.out, expected.code)
        assert actual.error.splitlines()[-1] == expected.error.splitlines()[-1]


def test_interactive_watch_matches_etcdctl(
    runner: EtcdctlAndKvorumctlRunner, start_revision: int
) -> None:
    line = f'watch "w/end" --rev {start_revision + 1}'
    pair = runner.start_both("watch -i")
    for command in pair:
        command.write_stdin(f"{line}\n{line} -- echo hi\n".encode())
        command.wait_for_output(b"hi\n")
        command.write_stdin(b"progress\n")
        command.wait_for_output(b"progress notify: ")
    expected, actual = (command.wait_for_exit() for command in pair)
    assert actual.code == expected.code == 3
    assert sorted(set(actual.out.splitlines())) == sorted(set(expected.out.splitlines()))


@pytest.mark.parametrize(
    ("line", "marker", "environ"),
    [
        ("watch", b"end", {"ETCDCTL_WATCH_KEY": "w/end"}),
        ("watch", b"end", {"ETCDCTL_WATCH_KEY": "w/", "ETCDCTL_WATCH_RANGE_END": "w0"}),
    ],
)
def test_watch_reads_key_from_environment(
    runner: EtcdctlAndKvorumctlRunner,
    start_revision: int,
    line: str,
    marker: bytes,
    environ: dict[str, str],
) -> None:
    pair = runner.start_both(f"{line} --rev {start_revision + 3}", **environ)
    for command in pair:
        command.wait_for_output(marker)
    expected, actual = (command.stop() for command in pair)
    assert actual == expected


@pytest.mark.parametrize("output_format", ["simple", "json", "fields"])
def test_locks_and_elections_are_released_on_signal(
    runner: EtcdctlAndKvorumctlRunner, output_format: str
) -> None:
    """Each tool holds the lock in turn. Their output differs only in the key and its revisions."""
    for line in (f"lock l -w {output_format}", f"elect e p -w {output_format}"):
        etcdctl, kvorumctl = runner.start_both(line)
        first, second = etcdctl, kvorumctl
        wait_for(lambda both=(etcdctl, kvorumctl): any(command.out for command in both), "a holder")
        if kvorumctl.out:
            first, second = kvorumctl, etcdctl
        first.wait_for_output(b"\n")
        assert not second.out
        results = [first.stop()]
        second.wait_for_output(b"\n")
        results.append(second.stop(signal.SIGTERM))
        normalized = {
            re.sub(rb'/[0-9a-f]+|\d+|"key":"[^"]+"', b"#", result.out) for result in results
        }
        assert len(normalized) == 1, [result.out for result in results]
        assert [result.code for result in results] == [0, 0]
        key = line.split()[1]
        assert not runner.run_command(f"get {key}/ --prefix").out


@pytest.mark.parametrize("line", ["lock q", "elect q mine"])
def test_interrupted_waiter_fails_and_leaves_queue(
    runner: EtcdctlAndKvorumctlRunner, line: str
) -> None:
    """A command that is interrupted while waiting must exit with an error, because scripts rely on
    the exit code to tell whether the lock was acquired."""
    holder = runner.start_command(line)
    holder.wait_for_output(b"\n")
    for signum in (signal.SIGINT, signal.SIGTERM):
        waiters = runner.start_both(line)
        wait_for(
            lambda: runner.run_command("get q/ --prefix --keys-only").out.count(b"q/") == 3,
            "a queue",
        )
        expected, actual = (command.stop(signum) for command in waiters)
        assert actual == expected
        assert actual.code == 1
    assert runner.run_command("get q/ --prefix --keys-only").out.count(b"q/") == 1
    holder.stop()


def test_elect_listen_prints_each_leader(runner: EtcdctlAndKvorumctlRunner) -> None:
    listeners = runner.start_both("elect f -l")
    for proposal in (b"first", b"second"):
        leader = runner.start_command(f"elect f {proposal.decode()}")
        for command in (leader, *listeners):
            command.wait_for_output(proposal)
        leader.stop()
    expected, actual = (command.stop() for command in listeners)
    # etcdctl logs a warning if it is interrupted during a request.
    assert actual == expected._replace(error="")


def test_losing_lock_terminates_its_command(
    runner: EtcdctlAndKvorumctlRunner, tmp_path: Path
) -> None:
    path = tmp_path / "note"
    path.write_text("it is held")
    command = runner.start_command(f"lock m -- tail -f {path}")
    # Wait until the lock is held. If the key were deleted any earlier, the client would just create
    # a new one.
    command.wait_for_output(b"it is held")
    runner.run_command("del m/ --prefix")
    result = command.wait_for_exit()
    assert result.code == 1
    assert "was lost" in result.error


@pytest.mark.parametrize("line", ["lock blocked -- true", "elect blocked p"])
def test_data_below_the_name_is_reported(runner: EtcdctlAndKvorumctlRunner, line: str) -> None:
    """etcdctl would wait forever."""
    runner.run_command("put blocked/data 1")
    result = runner.start_command(line).wait_for_exit()
    assert result.code == 1
    assert "the key 'blocked/data' would block" in result.error


def test_lease_keep_alive_renews_until_interrupted(runner: EtcdctlAndKvorumctlRunner) -> None:
    lease = runner.run_command("lease grant 5").out.split()[1]
    pair = runner.start_both(f"lease keep-alive {lease.decode()}")
    for command in pair:
        # Wait until etcdctl has renewed the lease once and kvorumctl has renewed it twice.
        command.wait_for_output(b"\n" if command is pair[0] else b")\nlease")
    expected, actual = (command.stop() for command in pair)
    assert actual.code == expected.code == -signal.SIGINT
    assert actual.out.startswith(expected.out.splitlines()[0])
    runner.run_command(f"lease revoke {lease.decode()}")


def test_snapshot_save_matches_etcdctl(
    runner: EtcdctlAndKvorumctlRunner, tmp_path: Path, etcd37: EtcdBinaries
) -> None:
    path = tmp_path / "backup.db"

    def save_snapshot(tool: Path | None) -> tuple[bytes, int, bytes]:
        path.unlink(missing_ok=True)
        output = runner.start_command(f"snapshot save {path}", tool).wait_for_exit().out
        command = [etcd37.etcdutl, "snapshot", "status", path, "-w", "json"]
        return output, path.stat().st_mode & 0o777, subprocess.check_output(command)

    expected = save_snapshot(etcd37.etcdctl)
    assert expected[1] == 0o600
    while True:
        actual, later = save_snapshot(None), save_snapshot(etcd37.etcdctl)
        # The snapshots are comparable only if the data did not change between them. It changes when
        # a lease from an earlier test expires.
        if later == expected:
            break
        expected = later
    assert actual == expected


@pytest.mark.parametrize(
    "flags",
    ["--dest-prefix x/", "--prefix w/ --dest-prefix x/", "--prefix w/ --no-dest-prefix"],
)
def test_make_mirror_matches_etcdctl(
    runner: EtcdctlAndKvorumctlRunner, destination: MemberProcess, start_revision: int, flags: str
) -> None:
    endpoint_args = ["--endpoints", destination.endpoint]
    contents = []
    for tool in runner.both_tools:
        command = runner.start_command(f"make-mirror {destination.endpoint} {flags}", tool)
        wait_for(lambda: b"end\n" in get_all_keys(endpoint_args), "the copy")
        runner.run_command("put w/later x")
        wait_for(lambda: b"later\n" in get_all_keys(endpoint_args), "a change")
        runner.run_command("del w/later")
        wait_for(lambda: b"later\n" not in get_all_keys(endpoint_args), "a deletion")
        command.stop()
        contents.append(get_all_keys(endpoint_args))
        assert run_kvorumctl([*endpoint_args, "del", "", "--prefix"], b"", {}).code == 0
    assert contents[0] == contents[1]


def get_all_keys(endpoint_args: list[str]) -> bytes:
    return run_kvorumctl([*endpoint_args, "get", "", "--prefix"], b"", {}).out
