"""Tests that the server reports a clear error and loses no data when its storage is full, failing,
read-only, locked or corrupt."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from harness.grpc_client import PUT, RANGE, GrpcClient
from harness.member_process import MemberExitedError, MemberFactory, MemberProcess
from harness.polling import wait_for
from harness.prerequisites import require_prerequisite, skip_unless
from harness.server_binaries import is_kvorum_binary
from kvorum._wire.pb import etcdserverpb as pb
from tests.e2e.crash.preload_shims import WAL_SYNC_MODES, assert_wal_sync_mode, build_shims

MEMBER_FLAGS = ["--log-level=warn"]
EXIT_TIMEOUT_SECONDS = 30.0
_EIO_MESSAGE = "Input/output error"


class AckTrackingWriter:
    """Writes until the server fails, and records the acknowledged writes."""

    def __init__(self, endpoint: str) -> None:
        self.endpoint = endpoint
        self.acked: dict[bytes, bytes] = {}

    def put_keys(
        self, count: int, size: int = 100, inject_fault: Callable[[], None] = lambda: None
    ) -> int:
        """Send up to ``count`` puts, and return how many were acknowledged.

        ``inject_fault`` is called after the first ten puts.
        """
        ack_count = 0
        # Use new keys, because overwriting an existing key could hide a lost write.
        first = len(self.acked)
        with GrpcClient(self.endpoint) as client:
            for number in range(count):
                if number == 10:
                    inject_fault()
                key = b"ledger/%d/%d" % (size, first + number)
                put = pb.PutRequest(key=key, value=os.urandom(size // 2).hex().encode())
                reply = client.call_raw(PUT.path, put.SerializeToString(), timeout=10.0)
                if not reply.ok:
                    return ack_count
                ack_count += 1
                self.acked[put.key] = put.value
        return ack_count

    def put_keys_concurrently(self, inject_fault: Callable[[], None]) -> None:
        """Write from four concurrent clients until the server fails."""
        with ThreadPoolExecutor(3) as pool:
            for size in (102, 104, 106):
                pool.submit(self.put_keys, 20_000, size)
            self.put_keys(20_000, inject_fault=inject_fault)

    def assert_no_lost_writes(self) -> None:
        """Assert that every acknowledged write can be read back unchanged."""
        with GrpcClient(self.endpoint) as client:
            response = client.call(RANGE, key=b"ledger/", range_end=b"ledger0", timeout=60.0)
        values = {kv.key: kv.value for kv in response.kvs}
        lost = [key for key, value in self.acked.items() if values.get(key) != value]
        assert not lost, f"{len(lost)} of {len(self.acked)} acknowledged writes lost: {lost[:5]}"


def assert_exits_with_fatal_error(member: MemberProcess, *phrases: str) -> None:
    """Assert that the member exits with an error that contains one of ``phrases``, and that it
    prints no traceback."""
    code = member.wait_exit(timeout=EXIT_TIMEOUT_SECONDS)
    log = member.log_text()
    assert code not in (0, None), log
    has_fatal_line = '"level":"fatal"' in log or '"level":"panic"' in log or "panic:" in log
    assert has_fatal_line, log
    assert any(phrase.lower() in log.lower() for phrase in phrases), log
    assert "Traceback (most recent call last)" not in log, log


@pytest.fixture
def tmpfs_factory(tmp_path: Path) -> Iterator[Callable[[str], Path]]:
    """A function that mounts a tmpfs. All mounts are removed after the test."""
    mounted: list[Path] = []

    def mount_tmpfs(options: str) -> Path:
        mount_point = tmp_path / f"disk{len(mounted)}"
        mount_point.mkdir()
        command = ["mount", "-t", "tmpfs", "-o", options, "tmpfs", str(mount_point)]
        result = subprocess.run(command, capture_output=True, text=True, check=False)
        skip_unless(result.returncode == 0, f"no permission to mount: {result.stderr.strip()}")
        mounted.append(mount_point)
        return mount_point

    yield mount_tmpfs
    for mount_point in mounted:
        subprocess.run(["umount", "-l", str(mount_point)], check=False)


def remount_file_system(mount_point: Path, options: str) -> None:
    """Remount a file system, retrying on failure. After a member is killed, the file system stays
    busy until the member's sidecar exits."""
    command = ["mount", "-o", f"remount,{options}", str(mount_point)]
    wait_for(lambda: subprocess.call(command) == 0, f"remount of {mount_point}", interval=0.1)


@pytest.fixture
def member(members: MemberFactory, kvorum: Path) -> MemberProcess:
    return members(kvorum, flags=MEMBER_FLAGS)


def test_full_disk_stops_server_without_data_loss(
    member: MemberProcess, tmpfs_factory: Callable[[str], Path]
) -> None:
    disk = tmpfs_factory("size=160m")
    member.data_dir = disk / "data"
    member.start()
    writer = AckTrackingWriter(member.endpoint)
    assert 10 < writer.put_keys(2000, 200_000) < 2000
    assert_exits_with_fatal_error(member, "no space left", "disk full", "disk is full")
    remount_file_system(disk, "size=600m")
    member.start()
    writer.assert_no_lost_writes()
    assert writer.put_keys(20) == 20
    member.stop()


def test_read_only_disk_prevents_startup_without_data_loss(
    member: MemberProcess, tmpfs_factory: Callable[[str], Path]
) -> None:
    """Files that are already open would stay writable on a read-only mount, so this test checks
    what happens the next time the member starts."""
    disk = tmpfs_factory("size=400m")
    member.data_dir = disk / "data"
    member.start()
    writer = AckTrackingWriter(member.endpoint)
    assert writer.put_keys(50) == 50
    member.kill()
    remount_file_system(disk, "ro")
    member.clear_log()
    member.spawn()
    assert_exits_with_fatal_error(member, "read-only file system", "cannot write to")
    remount_file_system(disk, "rw")
    member.start()
    writer.assert_no_lost_writes()
    member.stop()


def test_second_server_on_same_data_dir_exits(
    member: MemberProcess, members: MemberFactory, kvorum: Path
) -> None:
    """Kvorum exits with an error in this situation. etcd logs a warning and waits forever."""
    member.start()
    writer = AckTrackingWriter(member.endpoint)
    assert writer.put_keys(20) == 20
    second = members(kvorum)
    second.data_dir = member.data_dir
    second.spawn()
    if is_kvorum_binary(kvorum):
        assert_exits_with_fatal_error(second, "in use", "locked", "another process", "lock")
    else:
        wait_for(lambda: "flock" in second.log_text(), "a warning about the lock", timeout=30.0)
        second.kill()
    assert writer.put_keys(20) == 20
    assert len(writer.acked) == 40
    member.kill()
    member.start()
    writer.assert_no_lost_writes()


def garble_file_header(path: Path) -> None:
    with path.open("r+b") as file:
        file.write(os.urandom(16384))


def truncate_to_half(path: Path) -> None:
    os.truncate(path, path.stat().st_size // 2 // 4096 * 4096)


def truncate_to_zero(path: Path) -> None:
    os.truncate(path, 0)


def replace_with_text(path: Path) -> None:
    path.write_text("this is no database\n" * 1000)


@pytest.mark.parametrize(
    "corrupt", [garble_file_header, truncate_to_half, truncate_to_zero, replace_with_text]
)
def test_corrupt_database_is_never_served(
    member: MemberProcess, corrupt: Callable[[Path], None]
) -> None:
    """If the WAL is complete, the server rebuilds the database from it. Otherwise, the server exits
    with an error."""
    member.start()
    writer = AckTrackingWriter(member.endpoint)
    assert writer.put_keys(300) == 300
    member.stop()
    assert member.database_path().exists()
    corrupt(member.database_path())
    member.clear_log()
    try:
        member.start(timeout=20.0)
    except MemberExitedError:
        assert_exits_with_fatal_error(member, member.database_path().name, "database", "invalid")
        return
    writer.assert_no_lost_writes()


@pytest.fixture(scope="module")
def shim_libraries(tmp_path_factory: pytest.TempPathFactory) -> str:
    """The LD_PRELOAD libraries that make fsync and asynchronous I/O fail."""
    return build_shims(tmp_path_factory.mktemp("shim"), "refuse_shim", "fsync_shim")


def make_shim_env(shim_libraries: str, trigger: Path, match: str) -> dict[str, str]:
    return {
        "LD_PRELOAD": shim_libraries,
        "FSYNC_SHIM_TRIGGER": str(trigger),
        "FSYNC_SHIM_MATCH": match,
    }


@pytest.mark.parametrize(
    ("match", "sync_mode"),
    [*((".wal", sync_mode) for sync_mode in WAL_SYNC_MODES), ("/member/snap/", "aio-missing")],
)
def test_failed_fsync_stops_server_without_data_loss(
    members: MemberFactory,
    kvorum: Path,
    shim_libraries: str,
    tmp_path: Path,
    match: str,
    sync_mode: str,
) -> None:
    """After a failed fsync, the state of the disk is unknown, so the server must not acknowledge
    any more writes."""
    # Go programs bypass the C library when they make system calls, so the shim cannot intercept
    # those calls.
    require_prerequisite(
        is_kvorum_binary(kvorum), "the shim works on dynamically linked programs only"
    )
    trigger = tmp_path / "now"
    member = members(kvorum)
    async_only_env = {"FSYNC_SHIM_ASYNC_ONLY": "1"} if sync_mode == "aio" else {}
    member.spawn(
        make_shim_env(shim_libraries, trigger, match) | WAL_SYNC_MODES[sync_mode] | async_only_env
    )
    member.wait_ready()
    writer = AckTrackingWriter(member.endpoint)
    writer.put_keys_concurrently(inject_fault=trigger.touch)
    assert_exits_with_fatal_error(member, _EIO_MESSAGE, "EIO")
    assert_wal_sync_mode(member, sync_mode)
    member.start()
    writer.assert_no_lost_writes()
    assert writer.put_keys(20) == 20
