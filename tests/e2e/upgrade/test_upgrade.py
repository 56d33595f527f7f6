"""Upgrade from an earlier release to this one, and then downgrade again. Both releases are
installed from wheels.

`make upgrade` builds the wheels and runs these tests. Use ``-s`` to see the measurements.
"""

from __future__ import annotations

import itertools
import json
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import pytest

from harness.member_process import MemberFactory, MemberProcess
from harness.polling import wait_for
from harness.process_cluster import start_cluster
from kvorum import AccessDenied, Client, Compacted, Error
from tests.e2e.upgrade.releases import PASSWORD, InstalledRelease, run_command

WRITER_THREADS: Final = 4
CATCH_UP_ENTRIES: Final = 2000
"""A member that falls behind by more than this many entries needs a snapshot to catch up."""
SERVER_FLAGS: Final = (
    "--snapshot-count=300",
    f"--snapshot-catchup-entries={CATCH_UP_ENTRIES}",
    "--bcrypt-cost=4",
)


class WriteLoadGenerator:
    """Writes new keys from several threads, and records the outcome of each write. It does not use
    the client's ``retry=`` option."""

    def __init__(self, client: Client) -> None:
        self.acknowledged: dict[str, int] = {}
        """The revision of each key that was written."""
        self.failures: list[str] = []
        self.max_latency = 0.0
        self._client = client
        self._stop = threading.Event()

    @contextmanager
    def running(self) -> Iterator[None]:
        with ThreadPoolExecutor(WRITER_THREADS) as pool:
            writers = [
                pool.submit(self._write_until_stopped, number) for number in range(WRITER_THREADS)
            ]
            try:
                yield
            finally:
                self._stop.set()
            for writer in writers:
                writer.result()

    def _write_until_stopped(self, writer: int) -> None:
        for number in itertools.takewhile(lambda _: not self._stop.is_set(), itertools.count()):
            key, started_at = f"load/{writer}/{number}", time.monotonic()
            try:
                self.acknowledged[key] = self._client.put(key, key)
            except Error as error:
                self.failures.append(f"{key}: {error!r}")
            self.max_latency = max(self.max_latency, time.monotonic() - started_at)

    def wait_for_writes(self, writes: int) -> None:
        """Wait until ``writes`` more writes have been acknowledged, and check that no write has
        failed so far."""
        goal = len(self.acknowledged) + writes
        wait_for(lambda: len(self.acknowledged) >= goal or bool(self.failures), "more writes")
        assert self.failures == []


def connect_client(*members: MemberProcess, user: str = "root") -> Client:
    return Client([member.endpoint for member in members], user=user, password=PASSWORD)


def create_initial_state(member: MemberProcess) -> None:
    """Create users and a lease, and compact the history. All of this state must survive an
    upgrade."""
    with Client(member.endpoint) as db:
        db.put("compacted", "first")
        db.cluster.compact(db.put("compacted", "second"))
        db.put("leased", "value", ttl=3600)
        db.auth.add_role("writer")
        db.auth.grant_permission("writer", "readwrite", prefix="load/")
        for user, role in (("ada", "writer"), ("root", "root")):
            db.auth.add_user(user, password=PASSWORD)
            db.auth.grant_role(user, role)
        db.auth.enable()


def check_contents(
    member: MemberProcess, release: InstalledRelease, written: dict[str, int]
) -> None:
    """Check that a member has all keys in ``written``, as well as the state that
    `create_initial_state` set up."""
    with connect_client(member) as db, connect_client(member, user="ada") as ada:
        stored = {entry.key: entry for entry in ada.range(prefix="load/")}
        assert {key: stored[key].mod_revision for key in written.keys() & stored.keys()} == written
        assert all(entry.raw == key.encode() for key, entry in stored.items())
        with pytest.raises(AccessDenied):
            ada.get("leased")
        with pytest.raises(Compacted):
            db.get("compacted", revision=2)
        leased = db.get("leased")
    assert leased is not None
    lease = json.loads(
        release.run_ctl(member, "lease", "timetolive", f"{leased.lease:x}", "-w", "json")
    )
    assert 3000 < lease["ttl"] < 4000


def check_hashes(cluster: list[MemberProcess], release: InstalledRelease, revision: int) -> None:
    def fetch_kv_hash(member: MemberProcess) -> int:
        output = release.run_ctl(member, "endpoint", "hashkv", f"--rev={revision}", "-w", "json")
        return int(json.loads(output)[0]["HashKV"]["hash"])

    hashes = {member.name: fetch_kv_hash(member) for member in cluster}
    assert len(set(hashes.values())) == 1, hashes


def transfer_leadership(db: Client, member: MemberProcess) -> None:
    [member_id] = (peer.id for peer in db.cluster.members() if peer.name == member.name)
    db.cluster.move_leader(member_id)


def rolling_upgrade(
    cluster: list[MemberProcess],
    load: WriteLoadGenerator,
    source: InstalledRelease,
    target: InstalledRelease,
) -> None:
    """Move the members from one release to another, one at a time.

    The first member is a follower. It stays down long enough to need a snapshot from the leader,
    which still runs the source release. The second member is stopped while it is the leader. Each
    member is made leader after it restarts.
    """
    first, second, third = cluster
    with connect_client(*cluster) as db:
        # The first member must be forced to catch up from a snapshot, so make the third member the
        # leader. Either of the other two might still be retaining old log entries after sending a
        # recent snapshot, and would send those entries instead.
        transfer_leadership(db, third)
        for member in cluster:
            if member is second:
                transfer_leadership(db, second)
            member.stop()
            member.clear_log()
            load.wait_for_writes(CATCH_UP_ENTRIES + 1000 if member is first else 10)
            member.binary = target.server_binary
            member.start()
            load.wait_for_writes(100)
            check_contents(member, source, load.acknowledged.copy())
            assert member is not first or "applied snapshot" in member.log_text()
            transfer_leadership(db, member)
            load.wait_for_writes(100)
            revision = db.revision()
            load.wait_for_writes(50)
            check_hashes(cluster, target, revision)


def test_cluster_is_upgraded_and_downgraded_under_load(
    releases: tuple[InstalledRelease, InstalledRelease], members: MemberFactory
) -> None:
    old, new = releases
    cluster = [members(old.server_binary, name=name) for name in "abc"]
    start_cluster(cluster, *SERVER_FLAGS)
    create_initial_state(cluster[0])
    lease_lost = threading.Event()
    with (
        connect_client(*cluster, user="ada") as ada,
        ada.lease(on_lost=lease_lost.set) as lease,
        ada.watch(prefix="load/") as watch,
        ThreadPoolExecutor(1) as pool,
    ):
        changes = ((change.revision, change.key) for change in watch)
        events_future = pool.submit(
            list, itertools.takewhile(lambda event: event[1] != "load/end", changes)
        )
        load = WriteLoadGenerator(ada)
        try:
            with load.running():
                rolling_upgrade(cluster, load, old, new)
                rolling_upgrade(cluster, load, new, old)
            ada.put("load/end", "load/end", lease=lease)  # fails if the lease has expired
            events = events_future.result(60)
        finally:
            watch.close()
        assert not lease_lost.is_set()
        assert load.failures == []
        assert events == sorted((revision, key) for key, revision in load.acknowledged.items())
    for member in cluster:
        check_contents(member, new, load.acknowledged)
    print(
        f"\n{old.version} to {new.version} and back: {len(load.acknowledged)} writes,"
        f" {len(load.failures)} failed, the slowest took {load.max_latency:.2f} s"
    )


@pytest.mark.parametrize("direction", [1, -1], ids=["old to new", "new to old"])
def test_each_release_restores_the_backups_of_the_other(
    releases: tuple[InstalledRelease, InstalledRelease],
    members: MemberFactory,
    tmp_path: Path,
    direction: int,
) -> None:
    source, target = releases[::direction]
    archive, snapshot = (tmp_path / "archive").as_uri(), tmp_path / "snapshot.db"
    (tmp_path / "archive").mkdir()
    member = members(source.server_binary, flags=[*SERVER_FLAGS, f"--backup-to={archive}"]).start()
    create_initial_state(member)
    source.run_ctl(member, "backup", "now")
    # These keys are not in the full backup, so the restore must also apply the changes that were
    # archived after it.
    with connect_client(member) as db:
        written = {key: db.put(key, key) for key in (f"load/{n}" for n in range(100))}
    source.run_ctl(member, "snapshot", "save", snapshot)
    export = (source.venv / "bin" / "kvorumutl", "export", archive, "load/99")
    wait_for(
        lambda: b"load/99" in subprocess.run(export, capture_output=True, check=False).stdout,
        "last write in the archive",
        interval=1.0,
    )
    member.stop()
    for command in (("snapshot", "restore", snapshot), ("restore", archive, "--yes")):
        restored = members(target.server_binary, flags=SERVER_FLAGS)
        run_command(
            target.venv / "bin" / "kvorumutl",
            *command,
            f"--data-dir={restored.data_dir}",
            f"--name={restored.name}",
            f"--initial-cluster={restored.name}={restored.peer_url}",
            f"--initial-advertise-peer-urls={restored.peer_url}",
        )
        check_contents(restored.start(), target, written)
        restored.stop()


def test_pip_upgrades_and_downgrades_in_place(
    releases: tuple[InstalledRelease, InstalledRelease], tmp_path: Path
) -> None:
    """Switch releases by following the instructions in docs/operations/upgrades.md. No files of the
    replaced release may remain."""
    old, new = releases
    installation = old._replace(venv=tmp_path)
    run_command(sys.executable, "-m", "venv", "--without-pip", installation.venv)
    installation.install(old)
    for release in (new, old):
        installation.install(release)
        assert installation.read_installed_files() == release.read_installed_files()
        assert release.version in run_command(installation.server_binary, "--version")
