"""How full a store is, if its members' files differ in size, or it does not report everything."""

from __future__ import annotations

import random

import pytest

from harness.polling import wait_for
from kvorum import AccessDenied, Client, QuotaExceeded
from kvorum._toolkit import space
from kvorum.client.rpc_methods import STATUS
from kvorum.client.session import SharedConnectionState
from kvorum.recipes import Queue
from kvorum.testing import Factory

pytestmark = [pytest.mark.realtime, pytest.mark.slow]

MIB = 1 << 20


def test_fullest_member_that_responds_counts() -> None:
    with (
        Factory() as factory,
        factory.cluster(3, quota_backend_bytes=32 * MIB) as cluster,
        Client(cluster.members[0].endpoint) as db,
    ):
        rng = random.Random(0)
        for number in range(22):
            db.put(f"{'kept' if number % 2 else 'deleted'}/{number}", rng.randbytes(MIB))
        db.delete(prefix="deleted/")
        db.cluster.compact(db.revision())

        def count_fragmented() -> int:
            return sum(one.size > 20 * MIB for one in db.cluster.status())

        def defragment_others() -> bool:
            for member in db.cluster.members():
                if cluster.members[2].url not in member.client_urls:
                    db.cluster.defragment(member.id)
            return count_fragmented() == 1

        wait_for(defragment_others, "the compaction", interval=0.5)
        wait_for(lambda: space.get_usage(db).unusable > 20 * MIB, "the last member's size")
        cluster.members[2].pause()
        wait_for(lambda: space.get_usage(db).unusable < 20 * MIB, "the others' size")
        cluster.members[2].resume()


@pytest.mark.parametrize("is_status_denied", [False, True])
def test_queue_stops_below_a_quota_that_only_the_url_names(
    members, etcd35, monkeypatch, is_status_denied
) -> None:
    call = SharedConnectionState.call

    def deny_status(session, method, *arguments, **options):
        if method is STATUS:
            raise AccessDenied("etcdserver: permission denied", "PERMISSION_DENIED")
        return call(session, method, *arguments, **options)

    if is_status_denied:  # as by etcd 3.5.28 to 3.5.31, and 3.6.0 to 3.6.11
        monkeypatch.setattr(SharedConnectionState, "call", deny_status)
    option = f"quota-backend-bytes={32 * MIB}"
    member = members(etcd35.etcd, flags=[f"--{option}", "--unsafe-no-fsync"]).start()
    with Client(f"etcd://{member.endpoint}/?{option}") as db:
        jobs, rng = Queue(db, "jobs"), random.Random(0)
        with pytest.raises(QuotaExceeded):
            jobs.put_many(rng.randbytes(100_000) for _ in range(400))
        assert 50 < jobs.count() < 160
        with db.lock("report"), jobs.take():
            pass


def test_quota_in_a_url_must_be_a_number() -> None:
    with pytest.raises(ValueError, match="must be a number of bytes"):
        Client("etcd://127.0.0.1:1/?quota-backend-bytes=8GB")
