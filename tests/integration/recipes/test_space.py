"""How full a cluster is, if its members' files differ in size."""

from __future__ import annotations

import random

import pytest

from kvorum import Client
from kvorum._toolkit import space
from kvorum.testing import Factory
from tests.harness.polling import wait_for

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
