"""A member whose database is damaged says which file, what is lost and what to do next."""

from __future__ import annotations

import shutil
import signal
from pathlib import Path

import pytest

from kvorum.embed import Member as EmbeddedMember
from kvorum.member.backend import FILE_NAME, Backend
from kvorum.member.mvcc.revision import rev_key
from kvorum.member.server.errors import DamagedDatabase
from tests.harness.embedded import config_of, member_on, story
from tests.harness.member import Member, MemberFactory
from tests.harness.rpc import COMPACT, PUT, RANGE, Client
from tests.harness.wait import wait_for

pytestmark = pytest.mark.slow  # checks run in subprocesses

PAGE = 4096


@pytest.fixture(scope="module")
def written(module_members: MemberFactory, kvorum: Path) -> Member:
    """Stopped, with 500 keys. Each test harms a copy of its data."""
    made = module_members(kvorum).start()
    with Client(made.endpoint).wait_connected() as client:
        for number in range(500):
            client.call(PUT, key=b"secret%d" % number, value=b"hidden" * 50)
    made.stop()
    return made


@pytest.fixture
def member(members: MemberFactory, written: Member) -> Member:
    made = members(written.binary)
    shutil.copytree(written.data_dir, made.data_dir)
    return made


def recovers(member: Member) -> None:
    """The log still has all entries, so that another database can be built from it."""
    member.start()
    with Client(member.endpoint).wait_connected() as client:
        assert client.call(RANGE, key=b"secret", range_end=b"secreu").count == 500
    text = member.log_text()
    assert "rebuilding the damaged database from the log" in text
    assert "secret" not in text
    assert "hidden" not in text


def test_a_record_that_makes_no_sense(member: Member) -> None:
    """What it holds stays out of the log."""
    backend = Backend(member.database())
    backend.put("key", rev_key(400), b"\x0a\x07secret1 hidden")  # another one of a key
    backend.close()
    recovers(member)


def test_pages_that_are_no_more(member: Member) -> None:
    """LMDB would end the process if it met them."""
    content = bytearray(member.database().read_bytes())
    middle = len(content) // PAGE // 3 * PAGE
    content[middle : middle + 10 * PAGE] = bytes(10 * PAGE)
    member.database().write_bytes(content)
    recovers(member)


def test_the_first_page_that_is_read(member: Member) -> None:
    """It says up to which entry of the log the database goes."""
    content = member.database().read_bytes()
    pages = [content[at : at + PAGE] for at in range(0, len(content), PAGE)]
    left = [bytes(PAGE) if b"consistent_index" in page else page for page in pages]
    assert left != pages
    member.database().write_bytes(b"".join(left))
    recovers(member)
    assert "stacktrace" not in member.log_text()


@story
async def test_nothing_is_left_to_build_it_from(tmp_path: Path) -> None:
    """The message names the file and the ways out."""
    config = config_of(tmp_path)
    async with member_on(config) as (_, client):
        await client.put(b"k")
    path = Path(config.snap_dir) / FILE_NAME
    path.write_bytes(bytes(path.stat().st_size))
    (path.parent.parent / "manifest").unlink()  # so the log is not known to be complete
    with pytest.raises(DamagedDatabase) as caught:
        await EmbeddedMember(config).start()
    for part in (str(path), "restore a backup", "kvorumutl snapshot restore BACKUP"):
        assert part in str(caught.value)


def test_a_start_that_was_killed_is_no_damage(member: Member) -> None:
    member.spawn()
    member.kill()
    (member.data_dir / "member" / "reading-database").touch()
    member.start()
    wait_for(lambda: not (member.data_dir / "member" / "reading-database").exists(), "its removal")


def test_after_a_crash_the_index_is_checked(member: Member) -> None:
    """LMDB reads through a mapping, so that a damaged page can end the process at any time."""
    index = member.database().with_name("index.mdb")
    member.start()
    with Client(member.endpoint).wait_connected() as client:
        client.call(COMPACT, revision=300, physical=True)  # the index is written
    assert member.process is not None
    member.process.send_signal(signal.SIGBUS)
    member.wait_exit()
    content = index.read_bytes()
    index.write_bytes(content[: 2 * PAGE] + bytes(len(content) - 2 * PAGE))
    member.clear_log()
    member.start()
    told = {str(entry["msg"]): entry for entry in member.log_entries()}
    assert "Bus error" in str(told["the previous run crashed"]["report"])
    assert "the index will be rebuilt" in told
    with Client(member.endpoint).wait_connected() as client:
        assert client.call(RANGE, key=b"secret7").count == 1


@pytest.mark.asyncio
async def test_a_crash_of_an_embedded_member_would_leave_the_marker(tmp_path: Path) -> None:
    """So would that of a member that is catching up, before `kvorum` enables crash reports."""
    config = config_of(tmp_path)
    marker = Path(config.member_dir) / "reading-database"
    for _ in ("first start", "restart"):
        async with EmbeddedMember(config):
            assert marker.exists()
        assert not marker.exists()
