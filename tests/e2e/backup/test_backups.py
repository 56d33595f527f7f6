"""Backups of clusters in trouble, to a real S3 server on a rough way."""

from __future__ import annotations

import asyncio
import json
import os
import random
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final, NamedTuple

import grpc
import pytest

from kvorum.client import Client
from kvorum.common.pb import insightpb, mvccpb
from kvorum.sidecar.backup.names import Backup, BackupKind, shown
from kvorum.testing import Cluster, Factory, Member
from tests.e2e.backup.witness import Pairs, Witness, perhaps, there
from tests.harness.binaries import Binaries
from tests.harness.cached import environment
from tests.harness.member import QUICK, MemberFactory
from tests.harness.member import Member as Server
from tests.harness.need import need
from tests.harness.ports import free_port
from tests.harness.project import ROOT
from tests.harness.rough_way import RoughWay
from tests.harness.seeds import session_seed
from tests.harness.wait import wait_for
from tests.integration.sidecar.backup.kept import Kept

MOMENTS: Final = 20
KEY, SECRET = "somebody", "a-secret-of-this-test"
CTL, UTL = (Path(sys.executable).parent / name for name in ("kvorumctl", "kvorumutl"))


def listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


class Store(NamedTuple):
    """An S3 server with a bucket."""

    way: RoughWay
    url: str


@pytest.fixture
def store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Store]:
    programs, why = environment(ROOT / "tests/interop/requirements/s3.txt")
    need(programs is not None, why)
    assert programs is not None
    port = free_port()
    (tmp_path / "store" / "bucket").mkdir(parents=True)
    command = [programs / "nanio", "serve", "--data-dir", tmp_path / "store", "--port", str(port)]
    keys = {"NANIO_ACCESS_KEY": KEY, "NANIO_SECRET_KEY": SECRET}
    with RoughWay(port, session_seed()) as way, running((*command, "--host=127.0.0.1"), **keys):
        for name, value in {
            "AWS_ACCESS_KEY_ID": KEY,
            "AWS_SECRET_ACCESS_KEY": SECRET,
            "AWS_ENDPOINT_URL": f"http://127.0.0.1:{way.port}",
            "AWS_ALLOW_HTTP": "true",
            "AWS_REGION": "us-east-1",
        }.items():
            monkeypatch.setenv(name, value)
        wait_for(lambda: listens(port), "the store")
        yield Store(way, "s3://bucket/prod")


def reports(cluster: Cluster) -> list[insightpb.BackupReport]:
    """What the members say of the backups, those that answer."""
    for member in cluster.members:
        with grpc.insecure_channel(member.endpoint) as channel:
            ask = channel.unary_unary("/insightpb.Insight/Backups")
            try:
                answer = ask(insightpb.BackupsRequest().SerializeToString(), timeout=10)
            except grpc.RpcError:
                continue
            return list(insightpb.BackupsResponse.FromString(answer).reports)
    return []


def taker(cluster: Cluster) -> Member:
    """Whose turn it is."""
    names = [report.name for report in reports(cluster) if report.taking]
    return next((one for one in cluster.members if one.name in names), cluster.members[0])


def until_saved(cluster: Cluster) -> None:
    """Wait until all that was written so far is in the archive, a full backup among it."""
    now = time.time() * 1000
    wait_for(
        lambda: any(one.newest > now and one.HasField("full") for one in reports(cluster)),
        "the end in the archive",
        timeout=180,
    )


@pytest.mark.timeout(100_000)
def test_any_moment_after_all_kinds_of_trouble(
    store: Store,
    tmp_path: Path,
    pytestconfig: pytest.Config,
    new_reference: Binaries,
    members: MemberFactory,
) -> None:
    seconds = (pytestconfig.getoption("chaos_seconds") or 48) / 8
    pause = threading.Event().wait
    way, kept = store.way, Kept(tmp_path, store.url)
    with Factory() as factory, factory.cluster(3, backup_to=store.url, backup_full=15.0) as cluster:
        until_saved(cluster)
        witness = Witness(cluster.endpoints, seconds / 4)
        pause(seconds)
        way.delay = 0.5
        pause(seconds)
        victim = taker(cluster)
        victim.kill()
        pause(seconds)
        way.is_down = True
        victim.restart()
        pause(seconds)
        way.smooth()
        way.cut = 0.2
        pause(seconds)
        cluster.leader().kill()
        pause(seconds)
        way.smooth()
        for member in cluster.members:
            member.restart()
        pause(2 * seconds)
        saved = max(backup.last for backup in asyncio.run(kept.listed()))
        print(f"revision {witness.last}; what is not saved is {witness.age(saved):.1f} s old")
        witness.end()
        until_saved(cluster)
    asyncio.run(compare(kept, witness))
    # The same with the tools, for a real etcd.
    etcd = members(new_reference.etcd, folder=tmp_path / "again")
    restore(etcd, store.url, f"--at={shown(time.time())}")
    with Client(etcd.endpoint) as client:
        assert pairs(client) == witness.states({witness.last})[witness.last]
        ends, roles = (witness.last, witness.last), set(client.auth.roles())
        assert there(witness.roles, *ends) <= roles <= perhaps(witness.roles, *ends)


async def compare(kept: Kept, witness: Witness) -> None:
    """Moments drawn by lot are what a client has seen."""
    backups = await kept.listed()
    first = min(backup.last for backup in backups if backup.kind is BackupKind.FULL)
    later = sorted({revision for revision, *_ in witness.changes if revision >= first})
    assert len({backup.timeline for backup in backups}) == 1, "there was a gap"
    chosen = random.sample(later, min(MOMENTS, len(later)))
    for revision, state in witness.states(set(chosen)).items():
        found, records, leases, roles = await kept.found(str(revision))
        pairs = {key: mvccpb.KeyValue.FromString(one) for key, one in records.items()}
        assert found == revision
        assert {key: (one.value, one.lease) for key, one in pairs.items()} == state
        span = witness.around(revision)
        ids, names = {int.from_bytes(id, "big") for id in leases}, {role.decode() for role in roles}
        assert there(witness.leases, revision, revision) <= ids <= perhaps(witness.leases, *span)
        assert there(witness.roles, *span) <= names <= perhaps(witness.roles, *span)


def pairs(client: Client) -> Pairs:
    return {one.key.encode(): (bytes(one.value), one.lease) for one in client.range(prefix="")}


def restore(etcd: Server, url: str, *flags: str) -> None:
    """Make an archive's content that of a real etcd, and start it."""
    peer = f"http://127.0.0.1:{etcd.peer_port}"
    place = (f"--name={etcd.name}", f"--initial-cluster={etcd.name}={peer}")
    where = (f"--initial-advertise-peer-urls={peer}", f"--data-dir={etcd.data_dir}")
    command = (UTL, "restore", url, "--yes", "--to-etcd", *place, *where, *flags)
    subprocess.run(command, check=True)
    etcd.start()


@contextmanager
def running(command: Sequence[str | Path], **environ: str) -> Iterator[None]:
    """A program that goes on until it is ended."""
    with subprocess.Popen(command, env=os.environ | environ) as process:
        try:
            yield
        finally:
            process.terminate()


def test_beside_an_etcd(
    store: Store, tmp_path: Path, new_reference: Binaries, members: MemberFactory
) -> None:
    """`kvorumctl backup run`, and back into an etcd."""
    etcd = members(new_reference.etcd, flags=QUICK).start()
    with Client(etcd.endpoint) as client:
        client.auth.add_role("reader")
    run = (CTL, "--endpoints", etcd.endpoint, "backup", "run", f"--to={store.url}")
    kept = Kept(tmp_path, store.url)

    def backups() -> list[Backup]:
        return asyncio.run(kept.listed())

    with running((*run, f"--work-dir={tmp_path / 'waiting'}")):
        wait_for(lambda: any(one.kind is BackupKind.FULL for one in backups()), "a full backup")
        witness = Witness([etcd.endpoint], 1.0)
        threading.Event().wait(10)
        store.way.is_down = True
        threading.Event().wait(5)
        store.way.smooth()
        witness.end()
        wait_for(lambda: max(one.last for one in backups()) >= witness.last, "the end", timeout=120)
    again = members(new_reference.etcd, flags=QUICK)
    restore(again, store.url)
    with Client(again.endpoint) as client:
        assert pairs(client) == witness.states({witness.last})[witness.last]
        assert "reader" in client.auth.roles()


def test_encrypted(store: Store, tmp_path: Path) -> None:
    """Members write what only the private key reads."""
    import pyrage

    key = pyrage.x25519.Identity.generate()
    (tmp_path / "key").write_text(f"{key}\n")
    identity = f"--identity={tmp_path / 'key'}"
    values = {f"k{number}": random.randbytes(99).hex() for number in range(3000)}
    with (
        Factory() as factory,
        factory.cluster(3, backup_to=store.url, backup_recipient=str(key.to_public())) as cluster,
        Client(cluster.endpoints) as client,
    ):
        until_saved(cluster)
        client.put_many(values.items())
        until_saved(cluster)
        check = (CTL, "--endpoints", ",".join(cluster.endpoints), "backup", "test", store.url)
        subprocess.run((*check, identity), check=True)
        assert subprocess.run(check, capture_output=True, check=False).returncode
    objects = [path for path in (tmp_path / "store").rglob("*") if path.name.endswith(".zst.age")]
    assert len(objects) >= 2
    export = subprocess.run((UTL, "export", store.url, identity), check=True, capture_output=True)
    assert json.loads(export.stdout) == values


def test_backups_run_without_the_dashboard(
    members: MemberFactory, kvorum: Path, tmp_path: Path
) -> None:
    """Nothing may query the member here, because that would start its sidecar."""
    archive = tmp_path / "archive"
    archive.mkdir()
    members(kvorum, flags=["--ui=off", f"--backup-to={archive.as_uri()}"]).start()
    wait_for(lambda: any(archive.rglob("*.zst")), "backup", timeout=30)
