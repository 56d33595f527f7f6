"""Who can use the directory of ``embed.local``, and what happens to its files."""

from __future__ import annotations

import asyncio
import fcntl
import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from harness.polling import HANG_SECONDS, LONG_TTL, wait_for
from harness.prerequisites import skip_unless
from harness.server_binaries import EtcdBinaries
from kvorum import Client, Error, InvalidRequest, embed
from kvorum._common.member_env_file import read_env_file_or_empty
from kvorum._hosting.provisioning.member_dir import MemberDir
from tests.e2e.local.stores import OPEN, Machine, can_create_containers, kill, read_line
from tests.e2e.up.bad_year import run_ctl
from tests.e2e.up.writer_processes import CLUSTER_SECRET, allocate_addresses, send_signal

NOBODY = 65534


@contextmanager
def act_as_nobody() -> Iterator[None]:
    os.seteuid(NOBODY)
    try:
        yield
    finally:
        os.seteuid(0)


def get_disk_usage(directory: Path) -> int:
    return 512 * sum(path.lstat().st_blocks for path in directory.rglob("*"))


@pytest.mark.parametrize("name", ["data", f"a,b@c %41#?\udcff/{'x' * 120}"], ids=["plain", "odd"])
def test_all_clients_reach_the_store(
    tmp_path: Path, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def read() -> str:
        async with embed.local_async(f"~/{name}") as db:
            return (await db.get("key", default="")).text

    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("KVORUM_DIR", str(tmp_path / name))
    member_dir = MemberDir(str(tmp_path / name))
    with embed.local(f"~/{name}", timeout=HANG_SECONDS) as db, Client() as other:
        db.put("key", "value")
        assert asyncio.run(read()) == other.get("key", default="").text == "value"
        assert "value" in run_ctl(member_dir, "kvorumctl get key")
    assert "is stopped" in run_ctl(member_dir, "kvorumctl get key", code=1)
    assert "is stopped" in run_ctl(member_dir, "kvorumctl doctor", code=2)


def test_tools_work_but_cannot_make_it_a_cluster(machine: Machine, etcd35: EtcdBinaries) -> None:
    machine.hold(f"{OPEN}db.put('key', 'value')")
    member_dir = MemberDir(str(machine.data_dir))
    for arguments, env in (
        (["--endpoints=unix://run/kvorum.sock"], {}),
        ([], read_env_file_or_empty(member_dir.access_file)),
    ):
        command = [etcd35.etcdctl, *arguments, f"--command-timeout={HANG_SECONDS}s", "get", "key"]
        assert subprocess.check_output(command, env=env, cwd=machine.data_dir) == b"key\nvalue\n"
    assert not machine.find_processes("kvorum._operations.sidecar")
    assert "local" in run_ctl(member_dir, "kvorumctl doctor -w json", code=None)
    for command in (
        "member add b --peer-urls=http://127.0.0.1:1",
        "member token",
        "member replace local",
        "auth enable",
    ):
        assert "embed.local" in run_ctl(member_dir, f"kvorumctl {command}", code=None)
    with pytest.raises(InvalidRequest, match=r"in use with embed.local. Stop .*: \d+ \("):
        embed.join(allocate_addresses(3), secret=CLUSTER_SECRET, data_dir=machine.data_dir)


@pytest.mark.root
def test_other_users_cannot_read_write_or_hold_up_the_store(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    skip_unless(os.geteuid() == 0, "needs root")
    with tempfile.TemporaryDirectory() as name, embed.local(name) as db:
        directory = Path(name)
        directory.chmod(0o755)
        db.lock("lock").acquire()
        monkeypatch.setenv("KVORUM_DIR", name)
        files = list(directory.rglob("*"))
        with act_as_nobody():
            for path in files:
                with pytest.raises(PermissionError):
                    os.open(path, os.O_RDONLY)
            with pytest.raises(InvalidRequest, match="belongs to the user with the ID 0"):
                Client()
            stranger = os.open(directory, os.O_RDONLY)
        fcntl.flock(stranger, fcntl.LOCK_EX)
        kill([db._supervisor._member_pid])
        assert db.with_options(timeout=HANG_SECONDS).lock("lock").locked()
        sockets = {
            link.readlink().name
            for link in Path(f"/proc/{db._supervisor._member_pid}/fd").iterdir()
        }
        for protocol in ("tcp", "tcp6", "udp", "udp6"):
            rows = Path("/proc/net", protocol).read_text().splitlines()[1:]
            assert sockets.isdisjoint(f"socket:[{row.split()[9]}]" for row in rows)
        os.close(stranger)


@pytest.mark.root
def test_private_directory_is_checked_at_every_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    skip_unless(os.geteuid() == 0, "needs root")
    monkeypatch.setenv("KVORUM_DIR", str(tmp_path))
    with embed.local(tmp_path):
        (tmp_path / "run").chmod(0o2770)
        with pytest.raises(InvalidRequest, match="chmod 700"):
            Client()
        embed.local(tmp_path).close()
        assert (tmp_path / "run").stat().st_mode & 0o777 == 0o700
        os.chown(tmp_path / "run", NOBODY, NOBODY)
        with pytest.raises(InvalidRequest, match=f"ID {NOBODY}, .* as the same user"):
            embed.local(tmp_path)


def test_start_closes_a_directory_that_was_opened_to_others(tmp_path: Path) -> None:
    embed.local(tmp_path).close()
    subprocess.run(["chmod", "-R", "a+rX", tmp_path], check=True)
    embed.local(tmp_path).close()
    assert not any((tmp_path / name).stat().st_mode & 0o077 for name in (".", "data", "run"))


@pytest.mark.root
@pytest.mark.parametrize(
    "call",
    ["local('data')", "join('127.0.0.1', secret=secret, data_dir='data', members=1)"],
    ids=["local", "join"],
)
def test_store_needs_no_other_writable_directory(machine: Machine, call: str) -> None:
    skip_unless(can_create_containers(), "needs namespaces")
    protect = (
        "ip link set lo up; for path in / /tmp /var/tmp; do mountpoint -q $path || mount --rbind"
        " $path $path; mount -o remount,bind,ro $path; done"
    )
    code = f"""
import os, tempfile
from kvorum import embed
assert os.system({protect!r}) == 0
assert not any(os.access(path, os.W_OK) for path in ("/", "/tmp", "/var/tmp"))
secret = {CLUSTER_SECRET!r}
print(embed.{call}.revision())
"""
    assert machine.run(code, in_container=True) == "1"


def test_process_that_shares_only_the_lock_gets_an_error(machine: Machine) -> None:
    machine.hold(OPEN)
    (machine.data_dir / "run" / "join.sock").unlink()
    with pytest.raises(
        InvalidRequest, match=r"cannot be reached through its socket: .* one kernel"
    ):
        embed.local(machine.data_dir)


def test_only_an_empty_directory_becomes_a_store(tmp_path: Path) -> None:
    for name in (".gitkeep", ".DS_Store", "copy.json"):
        (tmp_path / name).touch()
    with pytest.raises(InvalidRequest, match=r"contains copy\.json"):
        embed.local(tmp_path)
    assert not (tmp_path / "run").exists()
    (tmp_path / "copy.json").unlink()
    embed.local(tmp_path).close()
    shutil.rmtree(tmp_path / "data")
    with pytest.raises(InvalidRequest, match="data is missing"):
        embed.local(tmp_path)


@pytest.mark.parametrize("is_paused", [False, True])
def test_deleted_store_is_not_confused_with_its_successor(
    machine: Machine, *, is_paused: bool
) -> None:
    loop = """
from kvorum import InvalidRequest, OutcomeUnknown
print()
while True:
    try:
        db.with_options(timeout=60).put("old", "")
    except OutcomeUnknown:
        pass
    except InvalidRequest as error:
        print(error)
        break
"""
    old = machine.start("-c", OPEN + loop)
    read_line(old)
    if is_paused:  # it never hears from its own member again
        send_signal([old.pid], signal.SIGSTOP)
        kill(machine.find_members())
    os.rename(machine.data_dir, machine.directory / "trash")
    shutil.rmtree(machine.directory / "trash", ignore_errors=True)
    with embed.local(machine.data_dir) as db:
        send_signal([old.pid], signal.SIGCONT)
        assert "was deleted or replaced" in read_line(old)
        assert db.revision() == 1


def test_copy_is_a_separate_store_without_holders(tmp_path: Path) -> None:
    with embed.local(tmp_path / "original") as db:
        lock = db.lock("lock", ttl=LONG_TTL).acquire()
        subprocess.run(["cp", "-a", tmp_path / "original", tmp_path / "copy"], check=True)
        with embed.local(tmp_path / "copy") as copy:
            assert copy.lock("lock").acquire(blocking=False)
        assert db.commit(when=lock)


def test_deadlines_are_saved_again_after_an_error(machine: Machine) -> None:
    machine.run(OPEN)
    (obstacle := machine.data_dir / "run" / "deadlines.part").mkdir()
    holder = machine.hold(f"{OPEN}db.put('key', '', ttl=50)")
    obstacle.rmdir()
    wait_for((machine.data_dir / "run" / "deadlines").exists, "the file")
    holder.communicate(timeout=HANG_SECONDS)
    machine.change_clocks(sleep=100)
    assert machine.run(f"{OPEN}print(db.count(prefix='key'))") == "0"


def test_short_runs_keep_the_files_small(machine: Machine) -> None:
    write = f"{OPEN}for _ in range(12):\n    db.put('key', os.urandom(1 << 20))\n"
    machine.run(f"import os\n{write}")
    for _ in range(2):
        machine.change_clocks(sleep=2 * 3600)
        machine.run(OPEN)
    with embed.local(machine.data_dir) as db:
        with pytest.raises(Error, match="compacted"):
            db.get("key", revision=12)
        wal = machine.data_dir / "data" / "member" / "wal"
        wait_for(lambda: len(list(wal.glob("*.wal"))) <= 2, "old segments to be deleted")
        assert get_disk_usage(wal) < 10 << 20


def test_store_that_a_script_has_filled_with_history_recovers(machine: Machine) -> None:
    fill = """
import os
from kvorum import Error
from kvorum._hosting.provisioning.cluster_settings import set_setting
set_setting(db, "quota-backend-bytes", "4MiB")
try:
    while True:
        db.put("key", os.urandom(100_000))
except Error as error:
    print(error)
"""
    assert "space exceeded" in machine.run(OPEN + fill)
    machine.run(f"{OPEN}db.put('key', 'fits')")
