"""A single member with a corrupt database fails with an error that names the file and explains
how to recover."""

from __future__ import annotations

import shutil
import signal
from pathlib import Path

import pytest

from harness.embedded_member import async_test, make_member_config, run_member_with_config
from harness.grpc_client import COMPACT, PUT, RANGE, GrpcClient
from harness.member_process import MemberExitedError, MemberFactory, MemberProcess
from harness.polling import wait_for
from kvorum._member.backend import DB_FILE_NAME, Backend
from kvorum._member.mvcc.revision import encode_rev_key
from kvorum._member.server.errors import UnusableDatabaseError
from kvorum.embed import Member as EmbeddedMember

pytestmark = pytest.mark.slow  # the database checks run in subprocesses

PAGE_BYTES = 4096


@pytest.fixture(scope="module")
def populated_member(module_members: MemberFactory, kvorum: Path) -> MemberProcess:
    """A stopped member with 500 keys. Each test corrupts a copy of its data directory."""
    member = module_members(kvorum).start()
    with GrpcClient(member.endpoint).wait_connected() as client:
        for number in range(500):
            client.call(PUT, key=b"secret%d" % number, value=b"hidden" * 50)
    member.stop()
    return member


@pytest.fixture
def member(members: MemberFactory, populated_member: MemberProcess) -> MemberProcess:
    member = members(populated_member.binary)
    shutil.copytree(populated_member.data_dir, member.data_dir)
    return member


def assert_start_is_refused(member: MemberProcess) -> None:
    with pytest.raises(MemberExitedError):
        member.start()
    text = member.log_text()
    assert f"{member.database_path()} is damaged" in text
    assert "restore a backup" in text
    assert "secret" not in text
    assert "hidden" not in text


def test_malformed_record_prevents_start(member: MemberProcess) -> None:
    """The record's contents must not appear in the log output."""
    backend = Backend(member.database_path())
    # Overwrite an existing record with a malformed one.
    backend.put("key", encode_rev_key(400), b"\x0a\x07secret1 hidden")
    backend.close()
    assert_start_is_refused(member)


def test_zeroed_pages_prevent_start(member: MemberProcess) -> None:
    """LMDB would crash the process if it read these pages."""
    content = bytearray(member.database_path().read_bytes())
    middle = len(content) // PAGE_BYTES // 3 * PAGE_BYTES
    content[middle : middle + 10 * PAGE_BYTES] = bytes(10 * PAGE_BYTES)
    member.database_path().write_bytes(content)
    assert_start_is_refused(member)


def test_zeroed_consistent_index_page_prevents_start(member: MemberProcess) -> None:
    """The page that holds the consistent index is the first to be read at startup."""
    content = member.database_path().read_bytes()
    pages = [content[offset : offset + PAGE_BYTES] for offset in range(0, len(content), PAGE_BYTES)]
    corrupted_pages = [bytes(PAGE_BYTES) if b"consistent_index" in page else page for page in pages]
    assert corrupted_pages != pages
    member.database_path().write_bytes(b"".join(corrupted_pages))
    assert_start_is_refused(member)
    assert "stacktrace" not in member.log_text()


@async_test
async def test_embedded_member_reports_unusable_database(tmp_path: Path) -> None:
    """The error message names the file and the recovery options."""
    config = make_member_config(tmp_path)
    async with run_member_with_config(config) as (_, client):
        await client.put(b"k")
    path = Path(config.snap_dir) / DB_FILE_NAME
    path.write_bytes(bytes(path.stat().st_size))
    with pytest.raises(UnusableDatabaseError) as exc_info:
        await EmbeddedMember(config).start()
    for part in (str(path), "restore a backup", "kvorumutl snapshot restore BACKUP"):
        assert part in str(exc_info.value)


def test_kill_during_startup_is_not_treated_as_corruption(member: MemberProcess) -> None:
    member.spawn()
    member.kill()
    (member.data_dir / "member" / "reading-database").touch()
    member.start()
    wait_for(
        lambda: not (member.data_dir / "member" / "reading-database").exists(), "marker removal"
    )


def test_index_is_checked_after_crash(member: MemberProcess) -> None:
    """LMDB uses mmap, so a corrupt page can crash the process at any time."""
    index = member.database_path().with_name("index.mdb")
    member.start()
    with GrpcClient(member.endpoint).wait_connected() as client:
        client.call(COMPACT, revision=300, physical=True)  # flushes the index
    assert member.process is not None
    member.process.send_signal(signal.SIGBUS)
    member.wait_exit()
    content = index.read_bytes()
    index.write_bytes(content[: 2 * PAGE_BYTES] + bytes(len(content) - 2 * PAGE_BYTES))
    member.clear_log()
    member.start()
    log_entries = {str(entry["msg"]): entry for entry in member.log_entries()}
    assert "Bus error" in str(log_entries["the previous run crashed"]["report"])
    assert "the index will be rebuilt" in log_entries
    with GrpcClient(member.endpoint).wait_connected() as client:
        assert client.call(RANGE, key=b"secret7").count == 1


@pytest.mark.asyncio
async def test_crash_marker_exists_while_embedded_member_runs(tmp_path: Path) -> None:
    """The marker file tells the member on its next start that it crashed. This works even if the
    crash happens while the member is still catching up, before the `kvorum` command has enabled
    crash reports."""
    config = make_member_config(tmp_path)
    marker = Path(config.member_dir) / "reading-database"
    for _ in ("first start", "restart"):
        async with EmbeddedMember(config):
            assert marker.exists()
        assert not marker.exists()
