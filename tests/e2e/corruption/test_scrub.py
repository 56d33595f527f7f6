"""A scrub finds damage, and nothing else."""

from __future__ import annotations

import random
import re
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from threading import Event
from unittest.mock import Mock, patch

import pytest

from harness.embedded_member import async_test, run_embedded_member
from harness.grpc_client import COMPACT, DEFRAGMENT, RANGE, RpcFailedError
from harness.member_process import KVORUM_BINARY, MemberFactory, MemberProcess
from harness.process_cluster import call_member, call_with_retry
from harness.server_binaries import EtcdBinaries
from kvorum import Client
from kvorum._common import errors
from kvorum._common.worker_processes import Worker
from kvorum._member.backend import CorruptDatabaseError, CorruptRecordError
from kvorum._member.backend.integrity_check import BadPageError
from kvorum._member.server.errors import UnverifiedDatabaseError
from kvorum.client.errors import Error
from tests.interop.procedures.deployment import KVORUMUTL, Cluster, Deployment

FINDING_PATTERN = re.compile(r".*(damaged|different data|data differs|the scrub has found).*")


@pytest.mark.parametrize("results", [[CorruptDatabaseError()], [BadPageError(), []]])
@async_test
async def test_finding_needs_a_second_look(tmp_path: Path, results: list[object]) -> None:
    async with run_embedded_member(tmp_path) as (member, _):
        with patch.object(Worker, "call", side_effect=results):
            assert await member.server.repair.scrubber.scrub()
        assert member.failure is None


@async_test
async def test_bad_pages_are_confirmed_on_closed_files(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (member, _):
        with (
            patch.object(Worker, "call", side_effect=BadPageError("a false alarm")),
            pytest.raises(UnverifiedDatabaseError) as failure,
        ):
            await member.server.repair.scrubber.scrub()
        member.server.health.record_failure(failure.value)
    async with run_embedded_member(tmp_path) as (member, _):
        assert member.server.health.is_running
        assert not member.server.health.manifest.data.last_repair


@pytest.mark.interpreted_only
@async_test
async def test_damage_in_the_hash_leads_to_another_check(tmp_path: Path) -> None:
    """Otherwise, the hash would find damaged records one by one, and start over for each."""
    async with run_embedded_member(tmp_path) as (member, _):
        scrubber = member.server.repair.scrubber
        # A member without peers computes no hash.
        scrubber.cluster = Mock(remote_members=lambda: [Mock()], members={})
        hash_errors = [CorruptRecordError([bytes(17)]), errors.Compacted]
        with (
            patch.object(Worker, "call", return_value=[]) as check,
            patch.object(scrubber.store, "_hash_kv", side_effect=hash_errors),
            pytest.raises(errors.Compacted),
        ):
            await scrubber.scrub()
        assert [call.kwargs["is_urgent"] for call in check.call_args_list] == [False, True]


def write_until(stopped: Event, cluster: Cluster) -> None:
    with Client([member.endpoint for member in cluster], timeout=5) as db:
        while not stopped.wait(random.uniform(0, 0.05)):
            with suppress(Error):  # members are being stopped
                keys = {b"k%05d" % random.randrange(50_000) for _ in range(120)}
                db.put_many((key, random.randbytes(random.choice([8, 8, 3000]))) for key in keys)
                if random.random() < 0.05:
                    db.delete(prefix=b"k%03d" % random.randrange(500))
                    db.put(keys.pop(), b"", ttl=random.randint(2, 20))


def disturb(site: Deployment, cluster: Cluster, member: MemberProcess, action: str) -> None:
    if action == "compaction":
        revision = call_with_retry(member, RANGE, "UNAVAILABLE", key=b"k").header.revision
        with suppress(RpcFailedError):
            call_member(member, COMPACT, revision=revision - random.randrange(3))
    elif action == "defragmentation":
        with suppress(RpcFailedError):
            call_member(member, DEFRAGMENT)
    elif action == "snapshot from the leader":
        member.kill()
        time.sleep(4)
    else:
        site.save_snapshot(member)
        if action == "restore":
            site.kill(cluster)
            utl = random.choice([KVORUMUTL, site.etcd.etcdutl])
            for restored in cluster:
                site.restore(restored, cluster, utl)
    site.start(cluster)


@pytest.mark.long
@pytest.mark.timeout(0)
def test_continuous_scrubs_raise_no_false_alarm(
    members: MemberFactory, etcd37: EtcdBinaries, pytestconfig: pytest.Config
) -> None:
    """This runs for ``--chaos-seconds``."""
    site, stopped = Deployment(KVORUM_BINARY, etcd37, members), Event()
    cluster = site.bootstrap()
    site.stop(cluster)
    for member in cluster:
        member.env = {"ETCD_SELF_CHECK_INTERVAL": "100ms", "ETCD_SNAPSHOT_CATCHUP_ENTRIES": "20"}
    site.start(cluster)
    weights = {
        "compaction": 8,
        "defragmentation": 4,
        "snapshot from the leader": 2,
        "backup": 2,
        "restore": 1,
    }
    done = dict.fromkeys(weights, 0)
    deadline = time.monotonic() + pytestconfig.getoption("chaos_seconds")
    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write_until, stopped, cluster)
        try:
            while time.monotonic() < deadline and not writer.done():
                time.sleep(random.uniform(0, 10))
                [action] = random.choices(list(weights), list(weights.values()))
                disturb(site, cluster, random.choice(cluster), action)
                done[action] += 1
        finally:
            stopped.set()
    writer.result()
    logs = "".join(member.log_text() for member in cluster)
    print(done, logs.count("finished the scrub"), "scrubs")
    assert not [finding[0] for finding in FINDING_PATTERN.finditer(logs)]
    site.check(cluster)
