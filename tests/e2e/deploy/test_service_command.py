"""Use systemd-analyze to check the unit file written by `kvorum service`, and check that a member
stays within the unit's restrictions.

test_systemd.py runs the unit under a real systemd.
"""

from __future__ import annotations

import os
import re
import shlex
import signal
import socket
import subprocess
from pathlib import Path
from shutil import which
from tempfile import TemporaryDirectory
from types import SimpleNamespace

import pytest

from harness.free_ports import free_port
from harness.member_process import KVORUM_BINARY, wait_for_exit_code
from harness.prerequisites import require_prerequisite
from kvorum._cli.server import systemd_install
from kvorum._cli.server import systemd_unit as unit_text
from kvorum._cli.server.systemd_unit import SystemdUnitSettings, render_unit
from kvorum._cli.up.flags import parse_arguments
from kvorum._operations.backup.store_variables import MACHINE_VARIABLES
from tests.e2e.up.writer_processes import CLUSTER_SECRET

MAX_EXPOSURE_SCORE = 20
"""The highest acceptable exposure score from `systemd-analyze security`. An unrestricted service
scores 100."""


def run_systemd_analyze(*args: str | Path) -> str:
    require_prerequisite(
        which("systemd-analyze") is not None, "systemd-analyze is missing: install systemd"
    )
    result = subprocess.run(["systemd-analyze", *args], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout + result.stderr


@pytest.fixture
def unit(tmp_path: Path) -> Path:
    """The unit file from `kvorum service show`, for a member that uses a configuration file."""
    config_file = tmp_path / "my kvorum.yaml"
    client, peer = (f"http://127.0.0.1:{free_port()}" for _ in range(2))
    config_file.write_text(
        f"data-dir: {tmp_path}/data\n"
        f"listen-client-urls: {client}\nadvertise-client-urls: {client}\n"
        f"listen-peer-urls: {peer}\ninitial-advertise-peer-urls: {peer}\n"
        f"initial-cluster: default={peer}\n"
    )
    command = [KVORUM_BINARY, "service", "show", "--config-file", config_file]
    output = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    path = tmp_path / systemd_install.UNIT_PATH.name
    path.write_text(output)
    return path


def test_unit_passes_systemd_analyze(unit: Path) -> None:
    assert run_systemd_analyze("verify", unit) == ""
    run_systemd_analyze("security", "--offline=true", f"--threshold={MAX_EXPOSURE_SCORE}", unit)


def test_member_notifies_systemd_and_obeys_syscall_filter(unit: Path, tmp_path: Path) -> None:
    """The member notifies systemd when it is ready, as Type=notify requires, and only makes system
    calls that the unit allows."""
    require_prerequisite(which("strace") is not None, "strace is missing")
    (command,) = re.findall("^ExecStart=(.*)$", unit.read_text(), re.MULTILINE)
    trace_file, notify_path = tmp_path / "calls", str(tmp_path / "notify")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as daemon:
        daemon.bind(notify_path)
        daemon.settimeout(60)
        member = subprocess.Popen(
            ["strace", "-f", "-qq", "-c", "-U", "name", "-o", trace_file, *shlex.split(command)],
            env=os.environ | {"NOTIFY_SOCKET": notify_path},
            stderr=subprocess.DEVNULL,
        )
        assert daemon.recv(100) == b"READY=1"
    (child,) = Path(f"/proc/{member.pid}/task/{member.pid}/children").read_text().split()
    os.kill(int(child), signal.SIGTERM)
    wait_for_exit_code(member, 60)
    syscalls = set(trace_file.read_text().split()) - {"syscall", "total"}
    assert "fdatasync" in syscalls or "io_submit" in syscalls
    assert {name for name in syscalls if re.match("[a-z]", name)} <= get_allowed_syscalls(unit)


def get_allowed_syscalls(unit: Path) -> set[str]:
    """Return the system calls that the unit's SystemCallFilter= directives allow."""
    allowed: set[str] = set()
    for is_deny_list, entries in re.findall(
        "^SystemCallFilter=(~?)(.*)$", unit.read_text(), re.MULTILINE
    ):
        calls = set().union(*map(expand_syscall_entry, entries.split()))
        allowed = allowed - calls if is_deny_list else allowed | calls
    return allowed


def list_syscall_group(group: str) -> set[str]:
    entries = [
        line.strip() for line in run_systemd_analyze("syscall-filter", group).splitlines()[1:]
    ]
    return {
        name
        for entry in entries
        if entry and entry[0] != "#"
        for name in expand_syscall_entry(entry)
    }


def expand_syscall_entry(entry: str) -> set[str]:
    return list_syscall_group(entry) if entry.startswith("@") else {entry}


ESCAPED_ARGS = {
    "--name=n1": "--name=n1",
    "a b": '"a b"',
    "": '""',
    "%n": "%%n",
    "$X": '"$$X"',
    '{"maxsize": 50}': r'"{\"maxsize\": 50}"',
    "it's": '"it\'s"',
    "a\\b": r'"a\\b"',
    "a\nb": r'"a\nb"',
    ";": '";"',
}
"""Maps each command-line argument to its escaped form in a unit file."""


def test_exec_start_arguments_are_escaped() -> None:
    settings = SystemdUnitSettings(
        ["/k%$", *ESCAPED_ARGS],
        writable_dirs=[],
        required_paths=[],
        owner=None,
        variables={},
        secrets={},
    )
    (line,) = re.findall("^ExecStart=(.*)$", render_unit(settings, ""), re.M)
    assert line == " ".join(['"/k%%$"', *ESCAPED_ARGS.values()])


class InstalledServiceFiles:
    """The files that `kvorum service install` writes."""

    def __init__(self, directory: Path) -> None:
        self.unit = directory / "kvorum.service"
        self.secrets = directory / "kvorum.env"

    def get_directive_values(self, name: str) -> list[str]:
        return re.findall(f"^{name}=(.*)$", self.unit.read_text(), re.MULTILINE)


@pytest.fixture
def installed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> InstalledServiceFiles:
    """Make `kvorum service install` write to a temporary directory without calling systemctl."""
    files = InstalledServiceFiles(tmp_path)
    monkeypatch.setattr(systemd_install, "UNIT_PATH", files.unit)
    fake_subprocess = SimpleNamespace(
        run=lambda *_, **__: None, CalledProcessError=subprocess.CalledProcessError
    )
    monkeypatch.setattr(systemd_install, "subprocess", fake_subprocess)
    # Disable the permission check, which would fail because tmp_path is not world-readable.
    monkeypatch.setattr(systemd_install, "find_unreadable_path", lambda *_: None)
    for name in list(os.environ):
        if name.startswith(("ETCD_", "KVORUM_", "AWS_")) or name in MACHINE_VARIABLES:
            monkeypatch.delenv(name)
    return files


def test_install_uses_member_from_current_environment(
    installed: InstalledServiceFiles, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    member_dir = tmp_path / "my %home"
    (member_dir / "data").mkdir(parents=True)
    (member_dir / "kvorum.yaml").touch()
    secret = """a'b"c$d`e\\f %n"""
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", secret)
    monkeypatch.setenv("KVORUM_DIR", str(member_dir))
    for args in ([], ["up"], ["up", "--data-dir", str(member_dir), "--join", "kv1.secret"]):
        assert systemd_install.main(["install", *args]) == 0
        escaped = str(member_dir).replace("%", "%%")
        assert installed.get_directive_values("Environment") == [f'"KVORUM_DIR={escaped}"']
        assert installed.get_directive_values("ReadWritePaths") == [f'"{escaped}"']
        assert installed.get_directive_values("ExecStart")[0].endswith(" up")
        # The unit must require these paths, because `up` would bootstrap a new cluster if they were
        # missing.
        assert installed.get_directive_values("AssertPathExists") == [
            f"{escaped}/kvorum.yaml",
            f"{escaped}/data",
        ]
        assert not re.search("kv1|AWS_", installed.unit.read_text())
    assert installed.secrets.stat().st_mode & 0o777 == 0o600
    # Use a shell to read the environment file, because it handles quotes the same way that systemd
    # does.
    script = f'. {installed.secrets}; printf %s "$AWS_SECRET_ACCESS_KEY"'
    assert subprocess.check_output(["sh", "-c", script], env={}, text=True) == secret
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    assert systemd_install.main(["install"]) == 0
    assert installed.get_directive_values("EnvironmentFile") == []
    assert not installed.secrets.exists()


INSTANCE = ["install", "up", "--instances=a,b,c"]


def test_instance_keeps_its_flags_and_hides_its_secret(
    installed: InstalledServiceFiles, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("KVORUM_SECRET", CLUSTER_SECRET)
    (tmp_path / "shop").mkdir()
    assert systemd_install.main([*INSTANCE, "--data-dir=shop", "--no-create"]) == 0
    (command,) = installed.get_directive_values("ExecStart")
    args = parse_arguments(shlex.split(command)[2:])
    assert (args.instances, args.data_dir, args.no_create) == ("a,b,c", f"{tmp_path}/shop", True)
    assert installed.get_directive_values("User") == [(tmp_path / "shop").owner()]
    assert installed.get_directive_values("Type") == ["exec"]
    assert installed.get_directive_values("KillMode") == ["mixed"]
    assert CLUSTER_SECRET not in installed.unit.read_text()
    assert CLUSTER_SECRET in installed.secrets.read_text()


@pytest.mark.parametrize(
    ("directory", "secret", "message"),
    [
        ("misspelled", CLUSTER_SECRET, "does not exist"),
        (".", "", "requires a secret"),
        (".", "short", "at least 20"),
    ],
)
def test_instance_that_cannot_work_is_not_installed(
    installed: InstalledServiceFiles,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    directory: str,
    secret: str,
    message: str,
) -> None:
    monkeypatch.setenv("KVORUM_SECRET", secret)
    assert systemd_install.main([*INSTANCE, f"--data-dir={installed.unit.parent / directory}"])
    assert message in capsys.readouterr().err
    assert not installed.unit.exists()


def test_install_preserves_relative_paths_and_variables(
    installed: InstalledServiceFiles, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("ETCD_DATA_DIR", "member-1")
    assert systemd_install.main(["install", "--name=n1"]) == 0
    assert installed.get_directive_values("WorkingDirectory") == [f"-{tmp_path}"]
    # The service needs write access to the parent directory to create the data directory.
    assert installed.get_directive_values("ReadWritePaths") == [str(tmp_path)]
    assert installed.get_directive_values("AssertPathExists") == []
    assert installed.secrets.read_text() == 'ETCD_DATA_DIR="member-1"\n'
    (tmp_path / "member-1" / "member" / "wal").mkdir(parents=True)
    assert systemd_install.main(["install", "--name=n1"]) == 0
    data_dir = f"{tmp_path}/member-1"
    assert installed.get_directive_values("ReadWritePaths") == [data_dir]
    assert installed.get_directive_values("AssertPathExists") == [
        f"{data_dir}/member",
        f"{data_dir}/member/wal",
    ]


def test_install_checks_that_configured_files_are_readable(
    installed: InstalledServiceFiles, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The permission check skips files under /var/lib/kvorum, because they are owned by the
    service's user."""
    shared = tmp_path / "shared"
    shared.mkdir()
    for key in (tmp_path / "a.key", shared / "b.key"):
        key.touch()
    monkeypatch.setattr(unit_text, "SYSTEM_DIR", str(shared))
    checked_paths: list[Path] = []
    monkeypatch.setattr(
        systemd_install, "find_unreadable_path", lambda paths, _: checked_paths.extend(paths)
    )
    flags = [f"--key-file={tmp_path}/a.key", f"--peer-key-file={shared}/b.key"]
    flags += [f"--cert-file={tmp_path}/a.key", f"--peer-cert-file={shared}/b.key"]
    assert systemd_install.main(["install", f"--data-dir={shared}/data", *flags]) == 0
    assert installed.get_directive_values("DynamicUser") == ["yes"]
    assert tmp_path / "a.key" in checked_paths
    assert shared / "b.key" not in checked_paths


def test_up_does_not_bootstrap_when_logging_to_journal(tmp_path: Path) -> None:
    """A service whose directory is missing must not start an empty cluster."""
    journal = tmp_path / "journal"
    with journal.open("wb") as output:
        stat = os.fstat(output.fileno())
        result = subprocess.run(
            [KVORUM_BINARY, "up", "--data-dir", tmp_path / "member"],
            env=os.environ | {"JOURNAL_STREAM": f"{stat.st_dev}:{stat.st_ino}"},
            stdout=output,
            stderr=subprocess.PIPE,
            check=False,
        )
    assert result.returncode == 1
    assert b"Run `kvorum up` in a terminal first" in result.stderr
    assert journal.read_bytes() == b""
    assert not (tmp_path / "member").exists()


def test_install_rejects_invalid_flags(
    installed: InstalledServiceFiles, capsys: pytest.CaptureFixture[str]
) -> None:
    assert systemd_install.main(["install", "--no-such-flag"]) == 1
    assert "no-such-flag" in capsys.readouterr().err
    assert not installed.unit.exists()


def test_install_requires_existing_member(tmp_path: Path) -> None:
    """Without this check, the service would bootstrap a second cluster, separate from the one that
    the user created with `kvorum up`."""
    command = [KVORUM_BINARY, "service", "install"]
    result = subprocess.run(
        command, env=os.environ | {"KVORUM_DIR": str(tmp_path)}, capture_output=True, check=False
    )
    assert (result.returncode, result.stdout) == (1, b"")
    assert f"There is no member in {tmp_path}.".encode() in result.stderr


def test_unreadable_parent_directory_is_reported() -> None:
    # We cannot use tmp_path here, because it is not world-readable.
    with TemporaryDirectory() as directory:
        os.chmod(directory, 0o755)
        executable = Path(directory, "bin", "kvorum")
        executable.parent.mkdir(mode=0o755)
        executable.touch(0o644)
        assert systemd_install.find_not_world_readable([executable]) is None
        executable.parent.chmod(0o700)
        assert systemd_install.find_not_world_readable([executable]) == executable.parent
