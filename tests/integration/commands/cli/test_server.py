"""The command line as a whole, beside the real etcd; and one real member."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest

from kvorum.commands.cli import process, server, start
from kvorum.common.config.server import flags
from kvorum.version import ETCD_VERSION, VERSION
from tests.harness.binaries import Binaries
from tests.harness.failpoints import Failpoints
from tests.harness.member import Member, MemberFactory
from tests.harness.ports import free_port
from tests.harness.wait import wait_for

BARE = {name: os.environ[name] for name in ("PATH", "PYTHONPATH") if name in os.environ}


def run(program: Path, *args: str, cwd: Path, **env: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [program, *args],
        capture_output=True,
        text=True,
        check=False,
        timeout=60,
        cwd=cwd,
        env={**BARE, **env},
    )


@pytest.fixture
def in_process(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """The command line without what it does to the process around it."""
    monkeypatch.setattr(process, "take_signals", lambda: None)
    monkeypatch.setattr(start, "configure_log", lambda config: None)
    for variable in [name for name in os.environ if name.startswith(("ETCD_", "GOFAIL_"))]:
        monkeypatch.delenv(variable)
    before = {number: signal.getsignal(number) for number in (signal.SIGPIPE, signal.SIGINT)}
    yield
    for number, action in before.items():
        signal.signal(number, action)


def test_version(kvorum: Path, tmp_path: Path) -> None:
    done = run(kvorum, "--version", cwd=tmp_path)
    assert done.returncode == 0
    lines = done.stdout.splitlines()
    assert lines[0] == f"etcd Version: {ETCD_VERSION}"
    assert [line.partition(":")[0] for line in lines[1:4]] == [
        "Git SHA",
        "Go Version",
        "Go OS/Arch",
    ]
    assert f"Kvorum Version: {VERSION}" in lines


def test_version_imports_next_to_nothing(tmp_path: Path) -> None:
    code = (
        "import sys; from kvorum.commands.cli.server import main; main(['--version']); "
        "print([name for name in sys.modules if name.startswith(('kvorum.', 'asyncio'))])"
    )
    done = run(Path(sys.executable), "-c", code, cwd=tmp_path)
    assert done.stdout.splitlines()[-1] == (
        "['kvorum.version', 'kvorum.installed', 'kvorum.compiled', "
        "'kvorum.commands', 'kvorum.commands.cli', "
        "'kvorum.common', 'kvorum.common.stdio', 'kvorum.commands.cli.server', "
        "'kvorum.common.buildinfo']"
    )


@pytest.mark.parametrize("args", [["--version"], ["--help"], ["up", "--help"], ["service", "show"]])
@pytest.mark.slow
def test_a_reader_that_has_gone_ends_it_quietly(kvorum: Path, args: list[str]) -> None:
    reading, writing = os.pipe()
    os.close(reading)
    with open(writing, "wb") as output:
        done = subprocess.run([kvorum, *args], stdout=output, stderr=-1, env=BARE, check=False)
    assert (done.returncode, done.stderr) == (-signal.SIGPIPE, b"")


def test_no_file_gets_the_number_of_a_closed_stream(tmp_path: Path) -> None:
    """What a member writes to standard error would be written into that file."""
    code = (
        "import os, sys; from kvorum.commands.cli.server import main; main(['--version']); "
        "sys.exit(os.open(os.devnull, os.O_RDONLY))"
    )
    done = run(Path("/bin/sh"), "-c", f'{sys.executable} -c "{code}" <&- >&- 2>&-', cwd=tmp_path)
    assert done.returncode == 3


def test_version_beside_other_flags(in_process: None, capsys: pytest.CaptureFixture[str]) -> None:
    assert server.main(["--name=a", "--version=true"]) == 0
    assert capsys.readouterr().out.startswith("etcd Version: ")


@pytest.mark.parametrize("flag", ["-h", "--help"])
def test_help(in_process: None, capsys: pytest.CaptureFixture[str], flag: str) -> None:
    assert server.main([flag]) == 0
    said = capsys.readouterr().out
    assert "\nUnsafe feature:\n" in said
    assert all(f"\n  --{name} '" in said for name in flags())
    texts = [line for line in said.splitlines() if not line.startswith("  --")]
    assert max(map(len, texts)) <= 100


SAME_IN_ETCD = [
    ("--nope", 2),
    ("--name", 2),
    ("---name", 2),
    ("--=x", 2),
    ("--heartbeat-interval=abc", 2),
    ("--heartbeat-interval=-1", 2),
    ("--pre-vote=maybe", 2),
    ("--quota-backend-bytes=1e9", 2),
    ("--grpc-keepalive-timeout=5", 2),
    ("--listen-client-urls=foo", 2),
    ("--listen-client-urls=http://127.0.0.1:1/x", 2),
    ("--cors=foo", 2),
    ("--initial-cluster-state=old", 2),
    ("--log-level=loud", 2),
    ("--version=maybe", 2),
    ("extra", 1),
    ("-", 1),
    ("--pre-vote false", 1),
    ("--listen-client-urls=http://a.example:1 --advertise-client-urls=http://127.0.0.1:1", 1),
    ("--listen-client-urls=http://127.0.0.1:1", 1),
    ("--heartbeat-interval=500", 1),
    ("--heartbeat-interval=0x0", 1),
    ("--election-timeout=60000", 1),
    ("--auto-compaction-mode=x", 1),
    ("--initial-cluster=a=http://b:1 --discovery-srv=x", 1),
    ("--logger=capnslog", 1),
    ("--log-outputs=default,stderr", 1),
    ("--enable-log-rotation", 1),
    ("--initial-cluster=a=http://127.0.0.1:2380", 1),
    ("--config-file=/none", 1),
]


@pytest.mark.parametrize(("args", "code"), SAME_IN_ETCD)
def test_exit_code_is_etcd_s(
    in_process: None,
    reference: Binaries,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
    args: str,
    code: int,
) -> None:
    assert run(reference.etcd, *args.split(), cwd=tmp_path).returncode == code
    monkeypatch.chdir(tmp_path)
    if args == "--initial-cluster=a=http://127.0.0.1:2380":
        assert refused_at_start(args.split()) == code
    else:
        assert server.main(args.split()) == code
    said = capfd.readouterr().err
    assert said.endswith("\n")
    if code == 2:
        assert "See kvorum --help" in said
    else:
        last = json.loads(said.splitlines()[-1])
        assert last["level"] in ("warn", "fatal")
        assert last["error"]


def refused_at_start(args: list[str]) -> int:
    """For what the member itself refuses: a process of its own, since it prepares for serving."""
    command = [sys.executable, "-m", "kvorum.commands.cli.server", *args]
    done = subprocess.run(command, capture_output=True, text=True, check=False, env=BARE)
    sys.stderr.write(done.stderr)
    sys.stderr.flush()
    return done.returncode


@pytest.mark.parametrize("flag", ["--v2-deprecation=not-yet", "--initial-cluster-state=old"])
def test_a_wrong_word_in_the_words_that_scripts_wait_for(
    in_process: None, capfd: pytest.CaptureFixture[str], flag: str
) -> None:
    assert server.main([flag]) == 2
    name, _, word = flag.removeprefix("-").partition("=")
    wanted = f'invalid value "{word}" for flag {name}: invalid value "{word}"'
    assert capfd.readouterr().err.startswith(wanted)


@pytest.mark.parametrize("variable", ["GOFAIL_FAILPOINTS", "GOFAIL_HTTP"])
def test_wrong_failpoints(
    in_process: None,
    capfd: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    variable: str,
) -> None:
    monkeypatch.setenv(variable, "nonsense")
    assert server.main([]) == 1
    assert "failpoints: " in capfd.readouterr().err


def test_refuses_to_run_without_assertions(tmp_path: Path) -> None:
    done = run(Path(sys.executable), "-O", "-m", "kvorum.commands.cli.server", cwd=tmp_path)
    assert done.returncode == 1
    assert "will not run under python -O" in done.stderr
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    ("name", "msg"),
    [
        ("proxy", "v2 http proxy data in the data directory"),
        (None, "failed to list data directory"),
    ],
)
def test_a_data_directory_of_something_else(
    in_process: None,
    capfd: pytest.CaptureFixture[str],
    tmp_path: Path,
    name: str | None,
    msg: str,
) -> None:
    place = tmp_path / "d"
    if name:
        (place / name).mkdir(parents=True)
    else:
        place.write_text("a file")
    with pytest.raises(SystemExit) as ended:
        server.main([f"--data-dir={place}"])
    assert ended.value.code == 1
    assert json.loads(capfd.readouterr().err.splitlines()[-1])["msg"] == msg


def test_log_goes_where_it_is_asked_to(kvorum: Path, tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    flags_given = ("--log-outputs=k.log", "--log-format=console", "--data-dir=file")
    done = run(kvorum, *flags_given, cwd=tmp_path)
    assert (done.returncode, done.stdout, done.stderr) == (1, "", "")
    lines = (tmp_path / "k.log").read_text().splitlines()
    assert lines[0].split("\t")[1] == "info"
    assert lines[-1].split("\t")[1] == "fatal"


def messages(member: Member) -> list[str]:
    return [entry["msg"] for entry in member.log_entries()]


class TestMember:
    """A real member, driven by nothing but its command line, its signals and its log."""

    def test_lives_stops_and_lives_again(self, kvorum: Path, members: MemberFactory) -> None:
        member = members(kvorum).start()
        assert member.stop() == -signal.SIGTERM
        said = messages(member)
        for wanted in (
            "Running: ",
            "Initialize and start etcd server",
            "starting an etcd server",
            "ready to serve client requests",
            "serving client traffic insecurely",
            "published local member to cluster through raft",
            "received signal; shutting down",
        ):
            assert wanted in said
        assert {entry["level"] for entry in member.log_entries()} <= {"info", "warn"}
        started = self.started(member)
        assert (started["name"], started["member-initialized"]) == ("m", False)
        member.clear_log()
        member.start()
        assert "server has already been initialized" in messages(member)
        assert self.started(member)["member-initialized"] is True
        assert member.stop() == -signal.SIGTERM

    def started(self, member: Member) -> dict[str, Any]:
        return next(
            entry for entry in member.log_entries() if entry["msg"] == "starting an etcd server"
        )

    def test_settings_from_a_file(
        self, kvorum: Path, members: MemberFactory, tmp_path: Path
    ) -> None:
        member = members(kvorum)
        client, peer = f"http://{member.endpoint}", f"http://127.0.0.1:{member.peer_port}"
        path = tmp_path / "k.yaml"
        path.write_text(
            f"name: from-file\ndata-dir: {tmp_path}/d\nlisten-client-urls: {client}\n"
            f"advertise-client-urls: {client}\nlisten-peer-urls: {peer}\n"
            f"initial-advertise-peer-urls: {peer}\ninitial-cluster: from-file={peer}\n"
        )
        member.env["ETCD_CONFIG_FILE"] = str(path)
        member.start()
        assert self.started(member)["name"] == "from-file"
        member.stop()

    def test_a_panic_in_the_log_thread(self, kvorum: Path, members: MemberFactory) -> None:
        member = members(kvorum).start()
        member.stop()
        member.env["GOFAIL_FAILPOINTS"] = "walBeforeSync=panic"
        member.spawn()
        assert member.wait_exit() == 2
        assert "panic: failpoint panic: {}" in member.log_text()
        member.env.clear()
        member.start()
        member.stop()

    @pytest.mark.slow
    def test_a_signal_ends_it_though_its_disk_hangs(
        self, kvorum: Path, members: MemberFactory
    ) -> None:
        member = members(kvorum)
        points = Failpoints(member)
        member.start()
        assert "raftBeforeSave" in points.known()
        points.set("raftBeforeSave", 'sleep("1h")')
        assert member.stop() == 1
        *_, last = member.log_entries()
        assert last["level"] == "fatal"
        assert "the disk is not responding" in last["error"]

    def test_scrape_has_no_family_missing(self, kvorum: Path, members: MemberFactory) -> None:
        member = members(kvorum).start()
        status, body = member.http("/metrics")
        assert status == 200
        text = body.decode()
        assert 'etcd_cluster_version{cluster_version="3.7"} 1\n' in text
        assert f'etcd_server_version{{server_version="{ETCD_VERSION}"}} 1\n' in text
        wait_for(lambda: b"etcd_server_has_leader 1\n" in member.http("/metrics")[1], "leader")
        status, body = member.http("/readyz?verbose")
        assert (status, body.count(b"[+]")) == (200, 4)
        member.stop()


@pytest.mark.parametrize("program", ["kvorum", "new_etcd"])
def test_settings_that_nobody_needs_stop_no_start(
    members: MemberFactory, program: str, request: pytest.FixtureRequest
) -> None:
    """What a template has left empty, and what was left from when the URLs were of https."""
    flags = [
        "--auth-token=",
        "--cert-file=missing.pem",
        "--client-cert-auth",
        "--trusted-ca-file=missing.pem",
        "--client-crl-file=missing.pem",
        "--peer-cert-allowed-cn=somebody",
    ]
    members(request.getfixturevalue(program), flags=flags).start()


@pytest.mark.slow
@pytest.mark.parametrize("program", ["kvorum", "new_etcd"])
def test_one_that_waits_for_a_majority_answers_probes(
    members: MemberFactory, program: str, request: pytest.FixtureRequest
) -> None:
    """At the address for metrics: a supervisor that hears nothing would end it, over and over."""
    member = members(request.getfixturevalue(program))
    probed = f"http://127.0.0.1:{free_port()}"
    absent = f"m=http://127.0.0.1:{member.peer_port},absent=http://127.0.0.1:{free_port()}"
    member.flags = [f"--listen-metrics-urls={probed}", f"--initial-cluster={absent}"]
    member.spawn()

    def status(path: str) -> int | None:
        try:
            with urlopen(probed + path, timeout=10) as answer:
                return int(answer.status)
        except HTTPError as refusal:
            return refusal.code
        except OSError:
            return None  # nobody listens yet

    assert wait_for(lambda: status("/livez"), "an answer") == 200
    assert status("/readyz") == 503
