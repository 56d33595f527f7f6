"""Tests that Git sees none of Kvorum's files, and all of the user's."""

from __future__ import annotations

import subprocess
from pathlib import Path
from shutil import which

import pytest

from harness.free_ports import find_free_port_range
from harness.member_process import KVORUM_BINARY
from harness.prerequisites import require_prerequisite
from kvorum import embed
from kvorum._hosting.provisioning.member_dir import MemberDir
from kvorum._wire.net.tls.self_signed import ensure_self_signed_certificate
from tests.e2e.up.writer_processes import CLUSTER_SECRET

pytestmark = pytest.mark.realtime


def list_untracked(directory: Path) -> list[str]:
    require_prerequisite(which("git") is not None, "git is missing")
    subprocess.run(["git", "init", "--quiet", directory], check=True)
    command = ["git", "ls-files", "--others", "--exclude-per-directory=.gitignore"]
    return subprocess.check_output(command, cwd=directory, text=True).split()


def test_stores_and_restores_are_ignored(
    tmp_path: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    snapshot = tmp_path_factory.mktemp("snapshot") / "db"
    (tmp_path / "joined").mkdir()
    (tmp_path / "joined" / ".mine").touch()
    with embed.local(tmp_path / "local") as db:
        db.cluster.snapshot(snapshot)
    address = f"127.0.0.1:{find_free_port_range(3)}"
    embed.join(address, secret=CLUSTER_SECRET, data_dir=tmp_path / "joined", members=1).close()
    for command in (["restore-local"], ["snapshot", "restore"]):
        tool = Path(KVORUM_BINARY).with_name("kvorumutl")
        subprocess.run([tool, *command, snapshot, "--data-dir", tmp_path / command[0]], check=True)
    pair = f"{tmp_path}/plain/fixtures/cert.pem", f"{tmp_path}/plain/fixtures/key.pem"
    ensure_self_signed_certificate(pair, ["localhost"], 1)
    assert list_untracked(tmp_path) == ["joined/.mine"]


def test_files_of_the_user_are_never_ignored(tmp_path: Path) -> None:
    (tmp_path / "data.csv").touch()
    (member_dir := MemberDir(str(tmp_path))).create()
    for path in sorted(map(Path, vars(member_dir).values()), reverse=True):  # files first
        if path != tmp_path:
            path.parent.mkdir(exist_ok=True)
            path.touch()
    assert list_untracked(tmp_path) == ["data.csv"]
    (tmp_path / ".gitignore").write_text("mine\n")
    member_dir.create()
    assert (tmp_path / ".gitignore").read_text() == "mine\n"
