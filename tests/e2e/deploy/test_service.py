"""The unit that `kvorum service` writes, by systemd's own tools, and a member that keeps within it.
In tests/interop systemd runs it."""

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

from kvorum.commands.cli import service
from kvorum.commands.cli import unit as unit_text
from kvorum.commands.cli.unit import UnitSettings, unit_for
from tests.harness.member import OURS, ended
from tests.harness.need import need
from tests.harness.ports import free_port

MOST_EXPOSED = 20
"""In tenths, of the 100 that `systemd-analyze security` gives a service without any limits."""


def systemd(*words: str | Path) -> str:
    need(which("systemd-analyze") is not None, "systemd-analyze is missing: Debian's systemd")
    done = subprocess.run(["systemd-analyze", *words], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr


@pytest.fixture
def unit(tmp_path: Path) -> Path:
    """As the command shows it, for a member with its settings in a file."""
    settings = tmp_path / "my kvorum.yaml"
    client, peer = (f"http://127.0.0.1:{free_port()}" for _ in range(2))
    settings.write_text(
        f"data-dir: {tmp_path}/data\n"
        f"listen-client-urls: {client}\nadvertise-client-urls: {client}\n"
        f"listen-peer-urls: {peer}\ninitial-advertise-peer-urls: {peer}\n"
        f"initial-cluster: default={peer}\n"
    )
    command = [OURS, "service", "show", "--config-file", settings]
    shown = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    path = tmp_path / service.PATH.name
    path.write_text(shown)
    return path


def test_systemd_takes_the_unit(unit: Path) -> None:
    assert systemd("verify", unit) == ""
    systemd("security", "--offline=true", f"--threshold={MOST_EXPOSED}", unit)


def test_a_member_does_what_the_unit_allows(unit: Path, tmp_path: Path) -> None:
    """It says that it is ready, as Type=notify wants, and makes no system call that is refused."""
    need(which("strace") is not None, "strace is missing")
    (command,) = re.findall("^ExecStart=(.*)$", unit.read_text(), re.MULTILINE)
    traced, notify = tmp_path / "calls", str(tmp_path / "notify")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as daemon:
        daemon.bind(notify)
        daemon.settimeout(60)
        member = subprocess.Popen(
            ["strace", "-f", "-qq", "-c", "-U", "name", "-o", traced, *shlex.split(command)],
            env=os.environ | {"NOTIFY_SOCKET": notify},
            stderr=subprocess.DEVNULL,
        )
        assert daemon.recv(100) == b"READY=1"
    (child,) = Path(f"/proc/{member.pid}/task/{member.pid}/children").read_text().split()
    os.kill(int(child), signal.SIGTERM)
    ended(member, 60)
    made = set(traced.read_text().split()) - {"syscall", "total"}
    assert "fdatasync" in made or "io_submit" in made
    assert {name for name in made if re.match("[a-z]", name)} <= allowed(unit)


def allowed(unit: Path) -> set[str]:
    """What the lines SystemCallFilter= leave."""
    found: set[str] = set()
    for refuses, group in re.findall("^SystemCallFilter=(~?)(.*)$", unit.read_text(), re.MULTILINE):
        found = found - members_of(group) if refuses else found | members_of(group)
    return found


def members_of(group: str) -> set[str]:
    words = [line.strip() for line in systemd("syscall-filter", group).splitlines()[1:]]
    return {name for word in words if word and word[0] != "#" for name in expand(word)}


def expand(word: str) -> set[str]:
    return members_of(word) if word.startswith("@") else {word}


WORDS = {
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
"""Words of a command, and how systemd has to see them."""


def test_words_of_a_command_reach_the_program_as_they_are() -> None:
    plain = UnitSettings(
        ["/k%$", *WORDS], places=[], required=[], owner=None, variables={}, secrets={}
    )
    (line,) = re.findall("^ExecStart=(.*)$", unit_for(plain, ""), re.M)
    assert line == " ".join(['"/k%%$"', *WORDS.values()])


class Installed:
    """What `kvorum service install` has written."""

    def __init__(self, folder: Path) -> None:
        self.unit = folder / "kvorum.service"
        self.secrets = folder / "kvorum.env"

    def lines(self, name: str) -> list[str]:
        return re.findall(f"^{name}=(.*)$", self.unit.read_text(), re.MULTILINE)


@pytest.fixture
def installed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Installed:
    """The command writes into a folder of the test, and calls no systemd."""
    made = Installed(tmp_path)
    monkeypatch.setattr(service, "PATH", made.unit)
    silent = SimpleNamespace(
        run=lambda *_, **__: None, CalledProcessError=subprocess.CalledProcessError
    )
    monkeypatch.setattr(service, "subprocess", silent)
    monkeypatch.setattr(service, "closed_to", lambda *_: None)  # pytest's own folders are
    for name in list(os.environ):
        if name.startswith(service.READ_BY_KVORUM):
            monkeypatch.delenv(name)
    return made


def test_the_service_runs_the_member_of_this_terminal(
    installed: Installed, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    home = tmp_path / "my %home"
    (home / "data").mkdir(parents=True)
    (home / "kvorum.yaml").touch()
    secret = """a'b"c$d`e\\f %n"""
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", secret)
    monkeypatch.setenv("KVORUM_DIR", str(home))
    for words in ([], ["up"], ["up", "--data-dir", str(home), "--join", "kv1.secret"]):
        assert service.main(["install", *words]) == 0
        escaped = str(home).replace("%", "%%")
        assert installed.lines("Environment") == [f'"KVORUM_DIR={escaped}"']
        assert installed.lines("ReadWritePaths") == [f'"{escaped}"']
        assert installed.lines("ExecStart")[0].endswith(" up")
        # Without its files, `up` would found another cluster.
        assert installed.lines("AssertPathExists") == [f"{escaped}/kvorum.yaml", f"{escaped}/data"]
        assert "secret" not in installed.unit.read_text()
    assert installed.secrets.stat().st_mode & 0o777 == 0o600
    # In such files, systemd reads quotes as a shell does.
    script = f'. {installed.secrets}; printf %s "$AWS_SECRET_ACCESS_KEY"'
    assert subprocess.check_output(["sh", "-c", script], env={}, text=True) == secret
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    assert service.main(["install"]) == 0
    assert installed.lines("EnvironmentFile") == []
    assert not installed.secrets.exists()


def test_relative_paths_and_variables_mean_the_same_in_the_service(
    installed: Installed, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("ETCD_DATA_DIR", "member-1")
    assert service.main(["install", "--name=n1"]) == 0
    assert installed.lines("WorkingDirectory") == [f"-{tmp_path}"]
    assert installed.lines("ReadWritePaths") == [str(tmp_path)]  # the member makes its folder there
    assert installed.lines("AssertPathExists") == []
    assert installed.secrets.read_text() == 'ETCD_DATA_DIR="member-1"\n'
    (tmp_path / "member-1" / "member" / "wal").mkdir(parents=True)
    assert service.main(["install", "--name=n1"]) == 0
    own = f"{tmp_path}/member-1"
    assert installed.lines("ReadWritePaths") == [own]
    assert installed.lines("AssertPathExists") == [f"{own}/member", f"{own}/member/wal"]


def test_files_of_the_settings_must_be_readable(
    installed: Installed, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Except for those below /var/lib/kvorum, which belong to the service's user."""
    shared = tmp_path / "shared"
    shared.mkdir()
    for key in (tmp_path / "a.key", shared / "b.key"):
        key.touch()
    monkeypatch.setattr(unit_text, "SHARED", str(shared))
    asked: list[Path] = []
    monkeypatch.setattr(service, "closed_to", lambda paths, _: asked.extend(paths))
    flags = [f"--key-file={tmp_path}/a.key", f"--peer-key-file={shared}/b.key"]
    flags += [f"--cert-file={tmp_path}/a.key", f"--peer-cert-file={shared}/b.key"]
    assert service.main(["install", f"--data-dir={shared}/data", *flags]) == 0
    assert installed.lines("DynamicUser") == ["yes"]
    assert tmp_path / "a.key" in asked
    assert shared / "b.key" not in asked


def test_no_cluster_is_founded_into_the_journal(tmp_path: Path) -> None:
    """Its first lines hold root's password."""
    journal = tmp_path / "journal"
    with journal.open("wb") as output:
        found = os.fstat(output.fileno())
        done = subprocess.run(
            [OURS, "up", "--data-dir", tmp_path / "member"],
            env=os.environ | {"JOURNAL_STREAM": f"{found.st_dev}:{found.st_ino}"},
            stdout=output,
            stderr=subprocess.PIPE,
            check=False,
        )
    assert done.returncode == 1
    assert b"Run `kvorum up` in a terminal first" in done.stderr
    assert journal.read_bytes() == b""
    assert not (tmp_path / "member").exists()


def test_settings_that_no_member_starts_with_are_refused(
    installed: Installed, capsys: pytest.CaptureFixture[str]
) -> None:
    assert service.main(["install", "--no-such-flag"]) == 1
    assert "no-such-flag" in capsys.readouterr().err
    assert not installed.unit.exists()


def test_a_member_is_begun_by_hand(tmp_path: Path) -> None:
    """Otherwise the service would begin another cluster, beside that of the user who said `up`."""
    command = [OURS, "service", "install"]
    done = subprocess.run(
        command, env=os.environ | {"KVORUM_DIR": str(tmp_path)}, capture_output=True, check=False
    )
    assert (done.returncode, done.stdout) == (1, b"")
    assert f"There is no member in {tmp_path}.".encode() in done.stderr


def test_a_place_that_the_service_cannot_read_is_named() -> None:
    with TemporaryDirectory() as folder:  # pytest's own are closed to others
        os.chmod(folder, 0o755)
        program = Path(folder, "bin", "kvorum")
        program.parent.mkdir(mode=0o755)
        program.touch(0o644)
        assert service.closed_to_others([program]) is None
        program.parent.chmod(0o700)
        assert service.closed_to_others([program]) == program.parent
