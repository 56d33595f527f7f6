"""Tests directories of ``kvorum up``, ``embed.join`` and ``embed.local`` from earlier and later
releases, and that this release writes what the newest samples show."""

from __future__ import annotations

import json
import os
import re
import shutil
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from harness.free_ports import find_free_port_pair
from harness.polling import HANG_SECONDS, wait_for
from harness.stored_samples import unpack_sample
from kvorum import embed
from kvorum._common import stored_formats
from kvorum._common.directory_format import MARKER_FILE
from kvorum._common.stored_formats import StoredFormat
from kvorum._hosting.assembly.format_check import describe_other_data_format
from kvorum._hosting.autocluster.bootstrap_protocol import NodeLifecycleStage
from kvorum._hosting.autocluster.node_directory import NodeDirectory
from kvorum._hosting.upgrade.errors import UpgradeError
from kvorum._member.backend import lmdb_pages
from kvorum.client import Client
from kvorum.client.errors import Error
from tests.integration.hosting.upgrade.disk_samples import (
    DATABASE_PATH,
    fingerprint,
    list_leases,
    read_keys,
    run_member,
    upgrade,
)

pytestmark = pytest.mark.realtime

SECRET = "only-for-these-samples-0123456789"
KVORUM = Path(sys.executable).with_name("kvorum")


def make_address() -> str:
    return f"127.0.0.1:{find_free_port_pair()}"


def open_local(store: Path) -> Any:
    return embed.local(store, timeout=HANG_SECONDS)


def open_join(store: Path, addresses: list[str] | None = None, number: int = 0) -> Any:
    addresses = addresses or [make_address()]
    own = {"data_dir": store, "address": addresses[number], "members": len(addresses)}
    return embed.join(addresses, secret=SECRET, timeout=HANG_SECONDS, **own)


@contextmanager
def open_up(store: Path) -> Iterator[Client]:
    port = find_free_port_pair()
    flags = [] if store.exists() else [f"--listen=127.0.0.1:{port}"]
    for path in filter(Path.exists, (store / "kvorum.yaml", store / "kvorumctl.env")):
        path.write_text(re.sub(r":2108(\d)", lambda m: f":{port + int(m[1])}", path.read_text()))

    def is_listening() -> bool:
        assert process.poll() is None
        with socket.socket() as probe:
            return (store / "address").exists() and not probe.connect_ex(("127.0.0.1", port))

    with subprocess.Popen([KVORUM, "up", f"--data-dir={store}", *flags]) as process:
        try:
            wait_for(is_listening, "the member")
            with pytest.MonkeyPatch.context() as patch:
                patch.setenv("KVORUM_DIR", str(store))
                db = Client(timeout=HANG_SECONDS)
            with db:
                yield db
        finally:
            process.terminate()


def assert_refused_untouched(store: Path, open_store: Callable[[Path], Any], text: str) -> None:
    before = fingerprint(store)
    with pytest.raises(Error, match=text), open_store(store):
        pass
    assert fingerprint(store) == before


def assert_up_refuses(store: Path, text: str) -> None:
    before, command = fingerprint(store), [KVORUM, "up", f"--data-dir={store}"]
    result = subprocess.run(command, capture_output=True, text=True, timeout=HANG_SECONDS)
    assert result.returncode == 1
    assert text in result.stderr
    assert fingerprint(store) == before


@pytest.mark.slow
@pytest.mark.parametrize("version", range(1, stored_formats.LOCAL_DIRECTORY.version + 1))
def test_local_store_opens(version: int, tmp_path: Path) -> None:
    keys, store = (
        unpack_sample(f"local-{version}", tmp_path)["expected"]["keys"],
        tmp_path / "store",
    )
    if version < stored_formats.LOCAL_DIRECTORY.version:
        assert_refused_untouched(store, open_local, f"kvorumutl upgrade {store}")
        upgrade(store)
    with open_local(store) as db:
        assert read_keys(db) == keys
        assert read_keys(db, 2) == [["app/a", b"1".hex(), 2, 2, 1, 0]]
        assert list_leases(db) == {keys[-1][-1]}
        with pytest.raises(UpgradeError, match="in use"):
            upgrade(store)


@pytest.mark.slow
def test_converted_local_store_grows_into_a_cluster(tmp_path: Path) -> None:
    keys = unpack_sample("local-1", tmp_path)["expected"]["keys"]
    upgrade(tmp_path / "store")
    with open_join(tmp_path / "store") as db:
        assert read_keys(db) == keys


@pytest.mark.slow
@pytest.mark.parametrize("version", range(1, stored_formats.JOIN_DIRECTORY.version + 1))
def test_cluster_of_join_opens(version: int, tmp_path: Path) -> None:
    keys = unpack_sample(f"join-{version}", tmp_path)["expected"]["keys"]
    stores = sorted(tmp_path.glob("store*"))
    if version < stored_formats.JOIN_DIRECTORY.version:
        assert_refused_untouched(stores[0], open_join, f"kvorumutl upgrade {stores[0]}")
        for store in stores:
            assert "config set quota-backend-bytes 8589934592" in upgrade(store)
    addresses = [make_address() for _ in stores]  # the ports in the sample may be in use
    with ExitStack() as stack, ThreadPoolExecutor() as pool:

        def read(number: int) -> list[list[Any]]:
            return read_keys(stack.enter_context(open_join(stores[number], addresses, number)))

        assert list(pool.map(read, range(3))) == [keys] * 3
    assert not list(tmp_path.glob("*/data.removed"))


@pytest.mark.slow
def test_directory_of_up_opens(tmp_path: Path) -> None:
    expected = unpack_sample("up-1", tmp_path)["expected"]
    assert "already current" in upgrade(tmp_path / "store")
    with open_up(tmp_path / "store") as db:
        assert read_keys(db) == expected["keys"]
        assert {one for one in expected["users"] if "join" not in one} <= set(db.auth.users())


@pytest.mark.slow
def test_up_refuses_an_earlier_database(tmp_path: Path) -> None:
    unpack_sample("up-1", tmp_path)
    unpack_sample("database-1", store := tmp_path / "store")
    assert_up_refuses(store, f"kvorumutl upgrade {store / 'data'}")
    assert upgrade(store / "data").endswith(f"Converted {store}.")
    assert not describe_other_data_format(str(store / "data"))


@pytest.mark.slow
@pytest.mark.parametrize("name", ["up", "join", "local"])
def test_later_directory_is_refused(name: str, tmp_path: Path) -> None:
    (store := tmp_path / "store").mkdir()
    (store / MARKER_FILE).write_text(f"{name} 99\n")
    (store / "unknown").touch()
    if name == "up":
        assert_up_refuses(store, "later release")
    else:
        assert_refused_untouched(
            store, open_join if name == "join" else open_local, "later release"
        )
    with pytest.raises(UpgradeError, match="later release"):
        upgrade(store)


def test_users_file_is_not_an_earlier_state(tmp_path: Path) -> None:
    (tmp_path / "copy.json").touch()
    (tmp_path / "data").mkdir()
    assert not describe_other_data_format(str(tmp_path / "data"))


def edit_state(store: Path, **changes: Any) -> None:
    path = store / "copy.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | changes))


@pytest.mark.parametrize(
    ("earlier", "stage"),
    [
        ("promised", NodeLifecycleStage.PREPARED),
        ("founder", NodeLifecycleStage.BOOTSTRAPPING),
        ("spare", NodeLifecycleStage.STANDBY),
    ],
)
def test_all_stages_are_converted(earlier: str, stage: NodeLifecycleStage, tmp_path: Path) -> None:
    (store := tmp_path / "store").mkdir()
    charter = {"token": "t", "copies": [["a:1", "host-0a0b"]], "members": 1}
    state = {"name": "host-0a0b", "stage": earlier, "cluster": "", "charter": charter}
    (store / "copy.json").write_text(json.dumps(state))
    (store / "kvorumctl.env").touch()
    (store / "members.txt").write_text("a:1\nb:1")
    upgrade(store)
    directory = NodeDirectory(str(store))
    converted = directory.load_state()
    assert converted is not None
    assert converted.proposal is not None
    assert converted.stage is stage
    assert converted.proposal.find_member(converted.name) == ("a:1", "host-0a0b")
    assert [member.address for member in directory.load_cluster().members] == ["a:1", "b:1"]


@pytest.mark.slow
def test_unfinished_local_store_becomes_an_empty_one(tmp_path: Path) -> None:
    unpack_sample("local-1", tmp_path)
    shutil.rmtree((store := tmp_path / "store") / "data" / "member")
    with pytest.raises(UpgradeError, match="data is missing"):
        upgrade(store)
    edit_state(store, stage="founder", charter={"token": "t", "copies": [], "members": 1})
    upgrade(store)
    with open_local(store) as db:
        assert read_keys(db) == []


class KilledError(BaseException):
    pass


@contextmanager
def kill_at_call(number: int) -> Iterator[None]:
    """Fail every change to a directory from this one on, as if the process had been killed."""
    calls = count()

    def wrap(function: Callable[..., Any]) -> Callable[..., Any]:
        def call(*args: Any, **kwargs: Any) -> Any:
            # The log unlocks its files only after it has deleted its spare segment.
            if not str(args[0]).endswith(".tmp") and next(calls) >= number:
                raise KilledError
            return function(*args, **kwargs)

        return call

    with pytest.MonkeyPatch.context() as patch, suppress(KilledError):
        for name in ("replace", "unlink", "rmdir"):
            patch.setattr(os, name, wrap(getattr(os, name)))
        yield


@pytest.mark.slow
@pytest.mark.parametrize(("sample", "name"), [("local-1", "store"), ("join-1", "store0")])
def test_conversion_continues_after_each_step(sample: str, name: str, tmp_path: Path) -> None:
    def summarize(store: Path) -> tuple[object, ...]:
        with next(store.rglob("*.wal")).open("rb") as log:
            return read_shape(store), NodeDirectory(str(store)).load_state(), log.read(1 << 16)

    unpack_sample(sample, tmp_path)
    os.truncate(next((tmp_path / name).rglob("*.wal")), 1 << 16)  # the rest is zeros
    upgrade(complete := shutil.copytree(tmp_path / name, tmp_path / "complete"))
    for number in count():
        store, is_done = shutil.copytree(tmp_path / name, tmp_path / f"killed{number}"), False
        with kill_at_call(number):
            is_done = bool(upgrade(store))
        if is_done:
            break
        assert "kvorumutl upgrade" in describe_other_data_format(str(store / "data")), number
        upgrade(store)
        assert summarize(store) == summarize(complete), number
    assert number > 5


COMPATIBLE_CHANGES = {
    MARKER_FILE,
    "kvorum.yaml: feature-gates",
    f"data/{DATABASE_PATH}: checksums: version",
    "data/member/manifest: is_forced",
    "data/member/manifest: lease_epoch",
}
"""What was added or removed since the newest samples. Only list what both their release and this
one work with and without. Any other change needs a new version and a sample."""
DEPENDS_ON_USE = re.compile(
    r"kvorum\.log|\.gitignore|\.sock$|\.snap$|index\.mdb|CompactRev$|/authors/|\.tmp$"
)


def read_shape(directory: Path) -> set[str]:
    """Return the names of all files, tables, rows of metadata, JSON fields and settings."""
    shape = set()
    for path in filter(Path.is_file, directory.rglob("*")):
        name = re.sub(r"[0-9a-f]{8,}", "N", str(path.relative_to(directory)))
        shape |= {name, *(f"{name}: {part}" for part in _list_parts(path))}
    return shape


def _list_parts(path: Path) -> Iterator[str]:
    if path.suffix == ".mdb":
        with lmdb_pages.open_pages(path) as reader:
            for table, tree in reader.iter_tables():
                yield table.decode()
                if table in (b"meta", b"checksums"):
                    for key, _ in reader.iter_items(tree):
                        yield f"{table.decode()}: {key.decode()}"
    elif path.suffix == ".json" or path.name in ("manifest", "last-words"):
        yield from json.loads(path.read_text().partition("\n")[0])
    elif path.suffix in (".yaml", ".env"):
        yield from re.findall(r"^ *([\w-]+)[:=]", path.read_text(), re.MULTILINE)


@contextmanager
def open_plain(store: Path) -> Iterator[Client]:
    with run_member(store) as url, Client(url, timeout=HANG_SECONDS) as db:
        yield db


@pytest.mark.slow
@pytest.mark.parametrize(
    ("format", "open_store", "name"),
    [
        (stored_formats.DATABASE, open_plain, "."),
        (stored_formats.UP_DIRECTORY, open_up, "store"),
        (stored_formats.JOIN_DIRECTORY, open_join, "store0"),
        (stored_formats.LOCAL_DIRECTORY, open_local, "store"),
    ],
    ids=["database", "up", "join", "local"],
)
def test_code_writes_newest_sample(
    format: StoredFormat, open_store: Callable[[Path], Any], name: str, tmp_path: Path
) -> None:
    unpack_sample(f"{format.name}-{format.version}", tmp_path / "sample")
    (tmp_path / "sample" / "expected.json").unlink()
    with open_store(store := tmp_path / "store") as db:
        db.put("app/a", "1", ttl=1000)
    written, sample = read_shape(store), read_shape(tmp_path / "sample" / name)
    if format is stored_formats.DATABASE:  # only the program `kvorum` writes these
        sample = {one for one in sample if not re.search("last-words|crash-report", one)}
    else:
        assert (store / MARKER_FILE).read_text() == f"{format.name} {format.version}\n"
    differences = (written ^ sample) - COMPATIBLE_CHANGES
    assert {one for one in differences if not DEPENDS_ON_USE.search(one)} == set()
