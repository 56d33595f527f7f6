"""Opens the samples of databases and directories, and looks at their files."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import lmdb
import pytest

from harness.embedded_member import make_inprocess_member, make_member_config
from harness.polling import HANG_SECONDS
from kvorum._hosting.assembly.background_member import run_in_background
from kvorum._hosting.upgrade.directories import upgrade_directory
from kvorum._member.backend.lmdb_engine import open_lmdb
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client import Client, Compacted
from kvorum.client.internal import send
from kvorum.client.rpc_methods import LEASES

DATABASE_PATH = "member/snap/kvorum.mdb"
PASSWORD = "sample"


def upgrade(path: Path) -> str:
    """Convert, and return what was reported."""
    lines: list[str] = []
    upgrade_directory(path, lines.append)
    return "\n".join(lines)


def fingerprint(directory: Path) -> dict[str, object]:
    """Return something that changes if any file in a directory is added, changed or deleted."""
    return {
        str(path.relative_to(directory)): path.is_file()
        and (path.stat().st_mtime_ns, _hash_start(path))
        for path in directory.rglob("*")
    }


def _hash_start(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.sha256(file.read(1 << 20)).hexdigest()  # the log is mostly zeros


@contextmanager
def edit_database(path: Path) -> Iterator[tuple[lmdb.Environment, lmdb.Transaction[bytes]]]:
    with (
        open_lmdb(str(path), max_dbs=32, lock=False, map_size=1 << 30) as env,
        env.begin(write=True) as txn,
    ):
        yield env, txn


def read_keys(db: Client, revision: int | None = None) -> list[list[Any]]:
    return [
        [one.key, one.raw.hex(), one.create_revision, one.mod_revision, one.version, one.lease]
        for one in db.range(prefix="app/", revision=revision)
    ]


def list_leases(db: Client) -> set[int]:
    return {lease.ID for lease in send(db, LEASES, pb.LeaseLeasesRequest()).leases}


@contextmanager
def run_member(folder: Path, **settings: Any) -> Iterator[str]:
    """Run the member in ``folder / "data"``, and provide its URL."""
    config = make_member_config(folder, name="default", **settings)
    with run_in_background(make_inprocess_member(config)):
        yield str(config.listen_client_urls[0])


def assert_member_has(folder: Path, expected: dict[str, Any]) -> None:
    login = {"user": "root", "password": PASSWORD} if "users" in expected else {}
    with run_member(folder) as url, Client(url, timeout=HANG_SECONDS, **login) as db:
        assert read_keys(db) == expected["keys"]
        for revision, keys in expected["history"].items():
            assert read_keys(db, int(revision)) == keys
        with pytest.raises(Compacted):
            read_keys(db, expected["compacted"])
        assert list_leases(db) == {int(lease, 16) for lease in expected["leases"]}
        if login:
            assert {name: db.auth.roles(user=name) for name in db.auth.users()} == expected["users"]
            granted = [[one.access, one.start, one.end] for one in db.auth.permissions("web")]
            assert granted == expected["permissions"]
