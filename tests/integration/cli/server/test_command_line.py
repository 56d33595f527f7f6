"""Tests for the server's command line. Some of the tests compare Kvorum with etcd, and some run a
real member."""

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

from harness.failpoint_client import FailpointClient
from harness.free_ports import free_port
from harness.member_process import MemberFactory, MemberProcess
from harness.polling import HANG_SECONDS, wait_for
from harness.server_binaries import EtcdBinaries
from kvorum._cli.server import main
from kvorum._hosting.daemon import process_setup, startup
from kvorum._member.config.server_config import get_settings_by_flag
from kvorum.version import ETCD_VERSION, VERSION

MINIMAL_ENV = {name: os.environ[name] for name in ("PATH", "PYTHONPATH") if name in os.environ}


def run_program(
    program: Path, *args: str, cwd: Path, **env: str
) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [program, *args],
        capture_output=True,
        text=True,
        check=False,
        timeout=60,
        cwd=cwd,
        env={**MINIMAL_ENV, **env},
    )


@pytest.fixture
def in_process_cli(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Lets a test call `main` directly, without affecting the signal handlers or logging of the
    test process."""
    monkeypatch.setattr(process_setup, "configure_signals", lambda: None)
    monkeypatch.setattr(startup, "configure_logging", lambda config: None)
    for variable in [name for name in os.environ if name.startswith(("ETCD_", "GOFAIL_"))]:
        monkeypatch.delenv(variable)
    handlers = {signum: signal.getsignal(signum) for signum in (signal.SIGPIPE, signal.SIGINT)}
    yield
    for signum, handler in handlers.items():
        signal.signal(signum, handler)


@pytest.mark.realtime
def test_version_output_has_etcd_format(kvorum: Path, tmp_path: Path) -> None:
    result = run_program(kvorum, "--version", cwd=tmp_path)
    assert result.returncode == 0
    lines = result.stdout.splitlines()
    assert lines[0] == f"etcd Version: {ETCD_VERSION}"
    assert [line.partition(":")[0] for line in lines[1:4]] == [
        "Git SHA",
        "Go Version",
        "Go OS/Arch",
    ]
    assert f"Kvorum Version: {VERSION}" in lines


@pytest.mark.realtime
def test_version_imports_few_modules(tmp_path: Path) -> None:
    code = (
        "import sys; from kvorum._cli.server.main import main; main(['--version']); "
        "print([name for name in sys.modules if name.startswith(('kvorum.', 'asyncio'))])"
    )
    result = run_program(Path(sys.executable), "-c", code, cwd=tmp_path)
    assert result.stdout.splitlines()[-1] == (
        "['kvorum.server_install_check', 'kvorum.compiled_modules', 'kvorum.version', "
        "'kvorum._cli', 'kvorum._cli.server', "
        "'kvorum._common', 'kvorum._common.stdio', 'kvorum._cli.server.main', "
        "'kvorum._common.buildinfo']"
    )


@pytest.mark.parametrize("args", [["--version"], ["--help"], ["up", "--help"], ["service", "show"]])
@pytest.mark.slow
def test_closed_stdout_pipe_causes_silent_exit(kvorum: Path, args: list[str]) -> None:
    read_fd, write_fd = os.pipe()
    os.close(read_fd)
    with open(write_fd, "wb") as output:
        result = subprocess.run(
            [kvorum, *args], stdout=output, stderr=-1, env=MINIMAL_ENV, check=False
        )
    assert (result.returncode, result.stderr) == (-signal.SIGPIPE, b"")


@pytest.mark.realtime
def test_closed_standard_descriptors_are_not_reused(tmp_path: Path) -> None:
    """If the server starts with stderr closed, a file that it opens later must not get descriptor
    2. Otherwise, error output would be written into that file."""
    code = (
        "import os, sys; from kvorum._cli.server.main import main; main(['--version']); "
        "sys.exit(os.open(os.devnull, os.O_RDONLY))"
    )
    result = run_program(
        Path("/bin/sh"), "-c", f'{sys.executable} -c "{code}" <&- >&- 2>&-', cwd=tmp_path
    )
    assert result.returncode == 3


def test_version_works_with_other_flags(
    in_process_cli: None, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main.main(["--name=a", "--version=true"]) == 0
    assert capsys.readouterr().out.startswith("etcd Version: ")


@pytest.mark.parametrize("flag", ["-h", "--help"])
def test_help_lists_all_flags(
    in_process_cli: None, capsys: pytest.CaptureFixture[str], flag: str
) -> None:
    assert main.main([flag]) == 0
    output = capsys.readouterr().out
    assert "\nUnsafe feature:\n" in output
    assert all(f"\n  --{name} '" in output for name in get_settings_by_flag())
    descriptions = [line for line in output.splitlines() if not line.startswith("  --")]
    assert max(map(len, descriptions)) <= 100


def test_help_command_shows_overview_or_one_command(
    in_process_cli: None, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main.main(["help"]) == 0
    overview = capsys.readouterr().out
    assert all(f"kvorum {name}" in overview for name in (*main.COMMANDS, "--help"))
    assert "--snapshot-count" not in overview
    with pytest.raises(SystemExit, match="0"):
        main.main(["help", "up"])
    assert capsys.readouterr().out.startswith("usage: kvorum up")


EXIT_CODE_CASES = [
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


@pytest.mark.parametrize(("args", "code"), EXIT_CODE_CASES)
def test_exit_code_matches_etcd(
    in_process_cli: None,
    etcd35: EtcdBinaries,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
    args: str,
    code: int,
) -> None:
    (tmp_path / "etcd").mkdir()  # a failed start may leave a data directory behind
    assert run_program(etcd35.etcd, *args.split(), cwd=tmp_path / "etcd").returncode == code
    monkeypatch.chdir(tmp_path)
    if args == "--initial-cluster=a=http://127.0.0.1:2380":
        assert run_server_subprocess(args.split()) == code
    else:
        assert main.main(args.split()) == code
    output = capfd.readouterr().err
    assert output.endswith("\n")
    if code == 2:
        assert "See kvorum --help" in output
    else:
        last = json.loads(output.splitlines()[-1])
        assert last["level"] in ("warn", "fatal")
        assert last["error"]


def run_server_subprocess(args: list[str]) -> int:
    """Run the server in a subprocess, and return its exit code. Use this for errors that the server
    detects only after it has changed process-wide state."""
    command = [sys.executable, "-m", "kvorum._cli.server.main", *args]
    result = subprocess.run(command, capture_output=True, text=True, check=False, env=MINIMAL_ENV)
    sys.stderr.write(result.stderr)
    sys.stderr.flush()
    return result.returncode


@pytest.mark.parametrize("flag", ["--v2-deprecation=not-yet", "--initial-cluster-state=old"])
def test_invalid_flag_value_error_uses_etcd_wording(
    in_process_cli: None, capfd: pytest.CaptureFixture[str], flag: str
) -> None:
    assert main.main([flag]) == 2
    name, _, value = flag.removeprefix("-").partition("=")
    expected = f'invalid value "{value}" for flag {name}: invalid value "{value}"'
    assert capfd.readouterr().err.startswith(expected)


@pytest.mark.parametrize("variable", ["GOFAIL_FAILPOINTS", "GOFAIL_HTTP"])
def test_invalid_failpoint_settings_are_rejected(
    in_process_cli: None,
    capfd: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    variable: str,
) -> None:
    monkeypatch.setenv(variable, "nonsense")
    assert main.main([]) == 1
    assert "failpoints: " in capfd.readouterr().err


@pytest.mark.realtime
def test_server_refuses_to_run_without_assertions(tmp_path: Path) -> None:
    result = run_program(Path(sys.executable), "-O", "-m", "kvorum._cli.server.main", cwd=tmp_path)
    assert result.returncode == 1
    assert "will not run under python -O" in result.stderr
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    ("name", "msg"),
    [
        ("proxy", "v2 http proxy data in the data directory"),
        (None, "failed to list data directory"),
    ],
)
def test_unusable_data_directory_is_rejected(
    in_process_cli: None,
    capfd: pytest.CaptureFixture[str],
    tmp_path: Path,
    name: str | None,
    msg: str,
) -> None:
    data_dir = tmp_path / "d"
    if name:
        (data_dir / name).mkdir(parents=True)
    else:
        data_dir.write_text("a file")
    with pytest.raises(SystemExit) as exc_info:
        main.main([f"--data-dir={data_dir}"])
    assert exc_info.value.code == 1
    assert json.loads(capfd.readouterr().err.splitlines()[-1])["msg"] == msg


@pytest.mark.realtime
def test_log_is_written_to_configured_output(kvorum: Path, tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    args = ("--log-outputs=k.log", "--log-format=console", "--data-dir=file")
    result = run_program(kvorum, *args, cwd=tmp_path)
    assert (result.returncode, result.stdout, result.stderr) == (1, "", "")
    lines = (tmp_path / "k.log").read_text().splitlines()
    assert lines[0].split("\t")[1] == "info"
    assert lines[-1].split("\t")[1] == "fatal"


def read_log_messages(member: MemberProcess) -> list[str]:
    return [entry["msg"] for entry in member.log_entries()]


class TestMemberProcess:
    """Tests that use only a real member's external interfaces, such as flags, signals and logs."""

    @pytest.mark.realtime
    def test_member_starts_stops_and_restarts(self, kvorum: Path, members: MemberFactory) -> None:
        member = members(kvorum).start()
        assert member.stop() == -signal.SIGTERM
        logged = read_log_messages(member)
        for expected in (
            "Running: ",
            "Initialize and start etcd server",
            "starting an etcd server",
            "ready to serve client requests",
            "serving client traffic insecurely",
            "published local member to cluster through raft",
            "received signal; shutting down",
        ):
            assert expected in logged
        assert {entry["level"] for entry in member.log_entries()} <= {"info", "warn"}
        startup_entry = self.find_startup_log_entry(member)
        assert (startup_entry["name"], startup_entry["member-initialized"]) == ("m", False)
        member.clear_log()
        member.start()
        assert "server has already been initialized" in read_log_messages(member)
        assert self.find_startup_log_entry(member)["member-initialized"] is True
        assert member.stop() == -signal.SIGTERM

    def find_startup_log_entry(self, member: MemberProcess) -> dict[str, Any]:
        return next(
            entry for entry in member.log_entries() if entry["msg"] == "starting an etcd server"
        )

    @pytest.mark.realtime
    def test_settings_are_read_from_config_file(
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
        assert self.find_startup_log_entry(member)["name"] == "from-file"
        member.stop()

    @pytest.mark.realtime
    def test_panic_in_wal_thread_exits_with_code_2(
        self, kvorum: Path, members: MemberFactory
    ) -> None:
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
    def test_signal_stops_member_with_stalled_disk(
        self, kvorum: Path, members: MemberFactory
    ) -> None:
        member = members(kvorum)
        failpoints = FailpointClient(member)
        member.start()
        assert "raftBeforeSave" in failpoints.fetch_names()
        failpoints.set("raftBeforeSave", 'sleep("1h")')
        assert member.stop() == 1
        *_, last = member.log_entries()
        assert last["level"] == "fatal"
        assert "the disk is not responding" in last["error"]

    @pytest.mark.realtime
    def test_member_serves_metrics_and_readiness_checks(
        self, kvorum: Path, members: MemberFactory
    ) -> None:
        member = members(kvorum).start()
        status, body = member.http_get("/metrics")
        assert status == 200
        text = body.decode()
        assert 'etcd_cluster_version{cluster_version="3.7"} 1\n' in text
        assert f'etcd_server_version{{server_version="{ETCD_VERSION}"}} 1\n' in text
        wait_for(lambda: b"etcd_server_has_leader 1\n" in member.http_get("/metrics")[1], "leader")
        status, body = member.http_get("/readyz?verbose")
        assert (status, body.count(b"[+]")) == (200, 4)
        member.stop()


@pytest.mark.realtime
@pytest.mark.parametrize("binary", ["kvorum", "etcd37_binary"])
def test_unused_settings_do_not_prevent_startup(
    members: MemberFactory, binary: str, request: pytest.FixtureRequest
) -> None:
    """Unused settings are common: configuration templates leave values empty, and TLS flags get
    left behind after a switch to http URLs."""
    flags = [
        "--auth-token=",
        "--cert-file=missing.pem",
        "--client-cert-auth",
        "--trusted-ca-file=missing.pem",
        "--client-crl-file=missing.pem",
        "--peer-cert-allowed-cn=somebody",
    ]
    members(request.getfixturevalue(binary), flags=flags).start()


@pytest.mark.slow
@pytest.mark.parametrize("binary", ["kvorum", "etcd37_binary"])
def test_member_waiting_for_quorum_responds_to_probes(
    members: MemberFactory, binary: str, request: pytest.FixtureRequest
) -> None:
    """While a member waits for a quorum, it must respond to probes on its metrics address.
    Otherwise, a supervisor would keep restarting it."""
    member = members(request.getfixturevalue(binary))
    metrics_url = f"http://127.0.0.1:{free_port()}"
    initial_cluster = f"m=http://127.0.0.1:{member.peer_port},absent=http://127.0.0.1:{free_port()}"
    member.flags = [f"--listen-metrics-urls={metrics_url}", f"--initial-cluster={initial_cluster}"]
    member.spawn()

    def get_status(path: str) -> int | None:
        try:
            with urlopen(metrics_url + path, timeout=HANG_SECONDS) as response:
                return int(response.status)
        except HTTPError as error:
            return error.code
        except OSError:
            return None  # The server is not listening yet.

    assert wait_for(lambda: get_status("/livez"), "a response") == 200
    assert get_status("/readyz") == 503
