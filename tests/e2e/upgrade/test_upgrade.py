"""Upgrades from an earlier release to this one and back, each installed from its wheels.

`make upgrade` builds the wheels and runs these tests. Use ``-s`` to see the figures.
"""

from __future__ import annotations

import itertools
import json
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Final, NamedTuple

import pytest

from kvorum import Client, Compacted, Denied, Error
from tests.harness.cluster import start_cluster
from tests.harness.member import Member, MemberFactory
from tests.harness.need import allow
from tests.harness.wait import wait_for

WRITERS: Final = 4
CATCH_UP: Final = 2000
"""A member that misses more entries than this needs a snapshot."""
FLAGS: Final = ("--snapshot-count=300", f"--snapshot-catchup-entries={CATCH_UP}", "--bcrypt-cost=4")
PASSWORD: Final = "secret"


def run(*command: str | Path) -> str:
    done = subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)
    assert done.returncode == 0, f"{command}:\n{done.stdout}{done.stderr}"
    return done.stdout


class Release(NamedTuple):
    """One version of Kvorum, in its own virtual environment."""

    version: str
    packages: Path
    """The folder that replaces PyPI, with the wheels and their dependencies."""
    environment: Path

    @property
    def server(self) -> Path:
        return self.environment / "bin" / "kvorum"

    def pip(self, *arguments: str) -> None:
        run(sys.executable, "-m", "pip", f"--python={self.environment}", *arguments)

    def install(self, release: Release, *options: str) -> None:
        """Install a release into this environment, by its name as users do."""
        source = ("--no-index", f"--find-links={release.packages}")
        self.pip("install", *source, *options, f"kvorum[server,backup]=={release.version}")

    def ctl(self, member: Member, *arguments: str | Path) -> str:
        options = (f"--endpoints={member.endpoint}", f"--user=root:{PASSWORD}")
        return run(self.environment / "bin" / "kvorumctl", *options, *arguments)

    def files(self) -> dict[Path, bytes]:
        """Return Kvorum's installed files with their contents, without bytecode."""
        [site] = self.environment.glob("lib/*/site-packages")
        paths = [*site.glob("kvorum/**/*"), *site.glob("kvorum*.so")]
        files = (path for path in paths if path.is_file() and path.suffix != ".pyc")
        return {path.relative_to(site): path.read_bytes() for path in files}


def installed(wheels: Path, folder: Path) -> Release:
    [client] = wheels.glob("kvorum-*.whl")
    release = Release(client.name.split("-")[1], folder / "packages", folder / "venv")
    # Before 1.0 there was one distribution, so there may be no wheel for the server.
    server = wheels.glob("kvorum_server-*-any.whl")
    download = (sys.executable, "-m", "pip", "download", f"--dest={release.packages}")
    run(*download, f"{client}[backup]", *server)
    for compiled in wheels.glob("kvorum_server-*linux*.whl"):
        shutil.copy(compiled, release.packages)
    run(sys.executable, "-m", "venv", "--without-pip", release.environment)
    release.install(release)
    return release


@pytest.fixture(scope="module")
def releases(
    pytestconfig: pytest.Config, tmp_path_factory: pytest.TempPathFactory
) -> tuple[Release, Release]:
    """The earlier release and the new one."""
    folders = pytestconfig.getoption("upgrade_wheels")
    allow(folders is not None, "the upgrade tests need wheels: make upgrade")
    old, new = (installed(Path(one).resolve(), tmp_path_factory.mktemp("v")) for one in folders)
    assert old.files() != new.files(), "both folders contain the same code"
    return old, new


class Load:
    """Writes new keys from several threads, without ``retry=``, and records every outcome."""

    def __init__(self, client: Client) -> None:
        self.acknowledged: dict[str, int] = {}
        """The revision of each key that was written."""
        self.failures: list[str] = []
        self.slowest = 0.0
        self._client = client
        self._stop = threading.Event()

    @contextmanager
    def running(self) -> Iterator[None]:
        with ThreadPoolExecutor(WRITERS) as pool:
            writers = [pool.submit(self._write, number) for number in range(WRITERS)]
            try:
                yield
            finally:
                self._stop.set()
            for writer in writers:
                writer.result()

    def _write(self, writer: int) -> None:
        for number in itertools.takewhile(lambda _: not self._stop.is_set(), itertools.count()):
            key, start = f"load/{writer}/{number}", time.monotonic()
            try:
                self.acknowledged[key] = self._client.put(key, key)
            except Error as error:
                self.failures.append(f"{key}: {error!r}")
            self.slowest = max(self.slowest, time.monotonic() - start)

    def wait(self, writes: int) -> None:
        """Wait for this many more writes, and check that none has failed so far."""
        goal = len(self.acknowledged) + writes
        wait_for(lambda: len(self.acknowledged) >= goal or bool(self.failures), "more writes")
        assert self.failures == []


def connect(*members: Member, user: str = "root") -> Client:
    return Client([member.endpoint for member in members], user=user, password=PASSWORD)


def prepare(member: Member) -> None:
    """Create what must survive besides the keys: users, a lease and a compaction."""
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


def check_contents(member: Member, tools: Release, written: dict[str, int]) -> None:
    """Check that one member has these keys and everything that `prepare` created."""
    with connect(member) as db, connect(member, user="ada") as ada:
        stored = {entry.key: entry for entry in ada.range(prefix="load/")}
        assert {key: stored[key].mod_revision for key in written.keys() & stored.keys()} == written
        assert all(entry.raw == key.encode() for key, entry in stored.items())
        with pytest.raises(Denied):
            ada.get("leased")
        with pytest.raises(Compacted):
            db.get("compacted", revision=2)
        leased = db.get("leased")
    assert leased is not None
    lease = json.loads(tools.ctl(member, "lease", "timetolive", f"{leased.lease:x}", "-w", "json"))
    assert 3000 < lease["ttl"] < 4000


def check_hashes(cluster: list[Member], tools: Release, revision: int) -> None:
    def hash_of(member: Member) -> int:
        printed = tools.ctl(member, "endpoint", "hashkv", f"--rev={revision}", "-w", "json")
        return int(json.loads(printed)[0]["HashKV"]["hash"])

    hashes = {member.name: hash_of(member) for member in cluster}
    assert len(set(hashes.values())) == 1, hashes


def lead(db: Client, member: Member) -> None:
    [id] = (one.id for one in db.cluster.members() if one.name == member.name)
    db.cluster.move_leader(id)


def roll(cluster: list[Member], load: Load, source: Release, target: Release) -> None:
    """Move the members from one release to another, one at a time.

    The first is a follower that stays down until the other release must send it a snapshot. The
    second is stopped while it leads. Each of them leads once it is back.
    """
    first, second, third = cluster
    with connect(*cluster) as db:
        lead(db, third)  # the others may have sent a snapshot, and then keep their log for a while
        for member in cluster:
            if member is second:
                lead(db, second)
            member.stop()
            member.clear_log()
            load.wait(CATCH_UP + 1000 if member is first else 10)
            member.binary = target.server
            member.start()
            load.wait(100)
            check_contents(member, source, load.acknowledged.copy())
            assert member is not first or "applied snapshot" in member.log_text()
            lead(db, member)
            load.wait(100)
            revision = db.revision()
            load.wait(50)
            check_hashes(cluster, target, revision)


def test_a_cluster_is_upgraded_and_downgraded_under_load(
    releases: tuple[Release, Release], members: MemberFactory
) -> None:
    old, new = releases
    cluster = [members(old.server, name=name) for name in "abc"]
    start_cluster(cluster, *FLAGS)
    prepare(cluster[0])
    lost = threading.Event()
    with (
        connect(*cluster, user="ada") as ada,
        ada.lease(on_lost=lost.set) as lease,
        ada.watch(prefix="load/") as watch,
        ThreadPoolExecutor(1) as pool,
    ):
        changes = ((change.revision, change.key) for change in watch)
        seen = pool.submit(list, itertools.takewhile(lambda one: one[1] != "load/end", changes))
        load = Load(ada)
        try:
            with load.running():
                roll(cluster, load, old, new)
                roll(cluster, load, new, old)
            ada.put("load/end", "load/end", lease=lease)  # fails if the lease has expired
            events = seen.result(60)
        finally:
            watch.close()
        assert not lost.is_set()
        assert load.failures == []
        assert events == sorted((revision, key) for key, revision in load.acknowledged.items())
    for member in cluster:
        check_contents(member, new, load.acknowledged)
    print(
        f"\n{old.version} to {new.version} and back: {len(load.acknowledged)} writes,"
        f" {len(load.failures)} failed, the slowest took {load.slowest:.2f} s"
    )


@pytest.mark.parametrize("direction", [1, -1], ids=["old to new", "new to old"])
def test_each_release_restores_the_backups_of_the_other(
    releases: tuple[Release, Release], members: MemberFactory, tmp_path: Path, direction: int
) -> None:
    source, target = releases[::direction]
    archive, snapshot = (tmp_path / "archive").as_uri(), tmp_path / "snapshot.db"
    (tmp_path / "archive").mkdir()
    member = members(source.server, flags=[*FLAGS, f"--backup-to={archive}"]).start()
    prepare(member)
    source.ctl(member, "backup", "now")
    # These keys are not in the full backup, so restoring them needs the saved changes too.
    with connect(member) as db:
        written = {key: db.put(key, key) for key in (f"load/{n}" for n in range(100))}
    source.ctl(member, "snapshot", "save", snapshot)
    export = (source.environment / "bin" / "kvorumutl", "export", archive, "load/99")
    wait_for(
        lambda: b"load/99" in subprocess.run(export, capture_output=True, check=False).stdout,
        "last write in the archive",
        every=1.0,
    )
    member.stop()
    for command in (("snapshot", "restore", snapshot), ("restore", archive, "--yes")):
        restored = members(target.server, flags=FLAGS)
        run(
            target.environment / "bin" / "kvorumutl",
            *command,
            f"--data-dir={restored.data_dir}",
            f"--name={restored.name}",
            f"--initial-cluster={restored.name}={restored.peer_url}",
            f"--initial-advertise-peer-urls={restored.peer_url}",
        )
        check_contents(restored.start(), target, written)
        restored.stop()


def test_pip_upgrades_and_downgrades_in_place(
    releases: tuple[Release, Release], tmp_path: Path
) -> None:
    """Follow docs/support.md. Files can move between the two distributions, and pip must neither
    delete them nor leave the other release's files behind."""
    old, new = releases
    here = old._replace(environment=tmp_path)
    run(sys.executable, "-m", "venv", "--without-pip", here.environment)
    here.install(old)
    for release in (new, old):
        here.pip("uninstall", "--yes", "kvorum", "kvorum-server")
        here.install(release)
        assert here.files() == release.files()
        assert release.version in run(here.server, "--version")
