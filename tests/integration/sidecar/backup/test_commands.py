"""kvorumutl on archives."""

from __future__ import annotations

import asyncio
import json
import time
from pathlib import Path

import pytest

from kvorum.common.bolt.reader import BoltFile
from kvorum.common.pb import mvccpb
from kvorum.sidecar.backup.archive import Archive
from kvorum.sidecar.backup.names import Backup, BackupKind
from kvorum.sidecar.backup.packing import packed
from tests.integration.commands.tools.utl_kit import Kvorumutl
from tests.integration.sidecar.backup.histories import History

HISTORY = History(12)


@pytest.fixture
def utl(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> Kvorumutl:
    archive = Archive(f"file://{tmp_path}/archive", make=True)
    asyncio.run(HISTORY.save(archive, tmp_path, (10, 40), 9))
    return Kvorumutl(tmp_path, capfd)


def url(utl: Kvorumutl) -> str:
    return f"file://{utl.folder}/archive"


def free_values(revision: int) -> dict[bytes, bytes]:
    """The values of the keys without a lease."""
    state = HISTORY.states[revision]
    pairs = ((key, mvccpb.KeyValue.FromString(record)) for key, record in state.items())
    return {key: pair.value for key, pair in pairs if not pair.lease}


def test_restore(utl: Kvorumutl) -> None:
    done = utl("restore", url(utl), "--at", "33", "--data-dir", "new", "--to-etcd")
    assert (done.code, done.out) == (0, "Restored revision 33 to new\n")
    assert not (utl.folder / "new.loaded").exists()
    with BoltFile(utl.folder / "new" / "member" / "snap" / "db") as file:
        # The last record makes the cluster go on far above what others have seen.
        assert list(file.items(b"key"))[:-1] == HISTORY.between(0, 33)
        assert int.from_bytes(file.last_key(b"key")[:8], "big") == 1_000_000_033
        assert dict(file.items(b"lease")) == HISTORY.leases[33]
    again = utl("restore", url(utl), "--data-dir", "new")
    assert "not empty" in again.error


def test_restore_of_a_prefix_for_our_members(utl: Kvorumutl) -> None:
    done = utl("restore", url(utl), "--prefix", "a/", "--bump-revision=0", "--data-dir", "new")
    assert done.code == 0
    exported = utl("export", "new", "--leased", "--as=yaml").out
    below = [key for key in HISTORY.states[-1] if key.startswith(b"a/")]
    assert [line[:3] for line in exported.splitlines() if line[:2] in ("a/", "b/")] == [
        key.decode() for key in sorted(below)
    ]


def test_export_of_any_moment(utl: Kvorumutl) -> None:
    done = utl("export", url(utl), "b/", "--at=25", "--relative")
    expected = {key[2:]: value for key, value in free_values(25).items() if key[:2] == b"b/"}
    found = json.loads(done.out)
    assert found.keys() == {key.decode() for key in expected}
    assert {key for key, value in found.items() if value == ""} == {
        key.decode() for key, value in expected.items() if not value
    }


@pytest.mark.parametrize(
    ("words", "error"),
    [
        (("restore", "backup.db"), "Error: restore requires one archive"),
        (("restore", "s4://x"), "is not a valid archive URL"),
        (("restore", "URL", "--at=noon"), "neither a revision nor a UTC time"),
        (("restore", "URL", "--at=5"), "older than the first full backup, which has revision 10"),
        (("restore", "URL", "--at=999"), "they end at revision 60. Try --at 60"),
        (("restore", "URL", "--prefix=c/"), "no key starts with c/"),
        (("restore", "file:///nowhere"), "the directory does not exist"),
        (("restore", "URL", "--cluster-id=d"), "there are no backups here"),
        (("restore", "URL", "--cluster-id=n1"), "not a valid cluster ID"),
        (("export", "backup.db", "--at=5"), "--at requires an archive"),
    ],
)
def test_what_cannot_be(utl: Kvorumutl, words: tuple[str, ...], error: str) -> None:
    done = utl(*(url(utl) if word == "URL" else word for word in words))
    assert done.code != 0
    assert error in done.error
    assert {path.name for path in utl.folder.iterdir()} == {"archive", "changes", "full"}


def test_a_full_backup_that_is_no_database(utl: Kvorumutl) -> None:
    """Its name promises what is in it: whoever wrote it had nothing else."""
    with packed(utl.folder / "full") as file:
        file.write(b"no database" * 1000)
    backup = Backup(HISTORY.cluster, HISTORY.timeline, BackupKind.FULL, HISTORY.last, time.time())
    asyncio.run(Archive(url(utl)).save(backup, utl.folder / "full"))
    for command in ("export", "restore"):
        done = utl(command, url(utl), *(("--data-dir", "new") if command == "restore" else ()))
        assert done.code == 1
        assert "bolt" in done.error, done.error


def test_the_kit_writes_records_as_members_do() -> None:
    for record in HISTORY.states[-1].values():
        pair = mvccpb.KeyValue.FromString(record)
        assert pair.SerializeToString(deterministic=True) == record
