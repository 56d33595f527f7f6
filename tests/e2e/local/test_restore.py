"""``kvorumutl restore-local``, and what happens to the results of other restores."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest

from harness.polling import HANG_SECONDS, wait_for
from harness.user_project import ROOT
from kvorum import AccessDenied, Client, InvalidRequest, embed
from kvorum._hosting.provisioning.member_dir import MemberDir
from tests.e2e.local.stores import Machine
from tests.e2e.up.bad_year import run_ctl
from tests.e2e.up.writer_processes import CLUSTER_SECRET, allocate_addresses


def join(directory: Path, secret: str = CLUSTER_SECRET, **options: str) -> Client:
    return embed.join(
        allocate_addresses(1), secret=secret, data_dir=directory, members=1, **options
    )


def take_token(db: Client) -> int:
    with db.lock("lock") as lock:
        return lock.token


def run(directory: Path, command: str, code: int = 0) -> str:
    return run_ctl(MemberDir(str(directory)), command, code=code)


def test_snapshot_is_restored_as_the_guide_says(machine: Machine) -> None:
    section = (ROOT / "docs/guide/running.md").read_text().partition("### Backups")[2]
    save, restore, *_ = re.findall("`(KVORUM_DIR=.*?|kvorumutl .*?)`", section)
    env = machine.env | {"PATH": str(Path(sys.executable).parent)}
    shell = partial(subprocess.run, shell=True, cwd=machine.directory, env=env)
    with embed.local(machine.data_dir) as db:
        db.put("key", "saved")
        shell(save, check=True)
        db.put("key", "lost")
        tokens = [take_token(db)]
        assert shell(restore).returncode, "it has overwritten a store"
    # The second snapshot is from a restored store, and the first one is restored again after it.
    newer = restore.replace("backup.db", "newer.db")
    for command in (restore, restore, newer, newer, f"{restore} --bump-revision 2000000000"):
        shutil.rmtree(machine.data_dir)
        shell(command, check=True)
        with embed.local(machine.data_dir) as db:
            assert db.get("key").text == "saved"
            if len(tokens) == 1:
                shell(save.replace("backup.db", "newer.db"), check=True)
            tokens.append(take_token(db))
        assert sum(log.stat().st_size for log in machine.data_dir.rglob("*.wal")) < 5e6
    assert tokens == sorted(set(tokens))
    assert tokens[-1] < 10**14


@pytest.mark.parametrize("source", ["snapshot", "archive"])
def test_data_goes_from_join_to_local_and_back(tmp_path: Path, source: str) -> None:
    first, second, snapshot = tmp_path / "first", tmp_path / "second", tmp_path / "backup.db"
    archive, keys = f"file://{tmp_path}/archive", {f"key/{n}": str(n) for n in range(20)}
    with join(first, backup_to=archive) as db:
        for key, value in keys.items():
            db.put(key, value)
        db.auth.add_user("alice", password="secret")
        with db.lock("lock", ttl=3):
            run(first, f"kvorumctl snapshot save {snapshot}")
        tokens = [take_token(db)]
    backup = snapshot if source == "snapshot" else archive
    assert "Restored revision" in run(
        first, f"kvorumutl restore-local {backup} --data-dir {second}"
    )

    with embed.local(second) as db:
        assert {entry.key: entry.text for entry in db.range(prefix="key/")} == keys
        assert "alice" in db.auth.users()
        assert "Writes work" in run_ctl(MemberDir(str(second)), "kvorumctl doctor", code=None)
        wait_for(lambda: not db.lock("lock").locked(), "the restored lock to end")
        tokens.append(take_token(db))
    with join(second, secret=CLUSTER_SECRET[::-1]) as db:
        assert {entry.key: entry.text for entry in db.range(prefix="key/")} == keys
        tokens.append(take_token(db))
        access, old = (MemberDir(str(one)).load_access() for one in (second, first))
        for login in (
            access._replace(password=old.password).create_client(),
            access.create_anonymous_client([access.endpoints]),
        ):
            with login as stranger, pytest.raises(AccessDenied):
                stranger.with_options(timeout=HANG_SECONDS).get("key/0")
    assert tokens == sorted(set(tokens))
    assert tokens[-1] < 10**14


def test_plain_restore_is_refused_with_the_right_command(tmp_path: Path) -> None:
    snapshot, advice = tmp_path / "backup.db", "kvorumutl restore-local BACKUP --data-dir"
    with embed.local(tmp_path / "local"), join(tmp_path / "join"):
        run(tmp_path / "local", f"kvorumctl snapshot save {snapshot}")
    for target in ("plain", "nested/data", "local/data", "join/data"):
        shutil.rmtree(tmp_path / target, ignore_errors=True)
        run(tmp_path, f"kvorumutl snapshot restore {snapshot} --data-dir {tmp_path / target}")
        directory = tmp_path / target.removesuffix("/data")
        for start in [join] if directory.name == "join" else [embed.local, join]:
            with pytest.raises(InvalidRequest, match=advice):
                start(directory)


def test_failed_restore_creates_no_store(tmp_path: Path) -> None:
    snapshot, target = tmp_path / "backup.db", tmp_path / "new"
    with embed.local(tmp_path / "old"):
        run(tmp_path / "old", f"kvorumctl snapshot save {snapshot}")
    command, intact = (
        f"kvorumutl restore-local {snapshot} --data-dir {target}",
        snapshot.read_bytes(),
    )
    assert "tokens of locks" in run(tmp_path, f"{command} --bump-revision 0", 128)
    assert "only for archives" in run(tmp_path, f"{command} --at 1", 128)
    snapshot.write_bytes(intact[:-1] + bytes([intact[-1] ^ 1]))
    assert "damaged" in run(tmp_path, command, 1)
    for start in (embed.local, join):
        with pytest.raises(InvalidRequest, match="unfinished restore"):
            start(target)
    (target / "data.new" / "member").mkdir(parents=True)  # as after a kill
    with pytest.raises(InvalidRequest, match="unfinished restore"):
        embed.local(target)
    snapshot.write_bytes(intact)
    run(tmp_path, command)
    embed.local(target).close()
