"""Processes share the leases of keys with a long ``ttl``. Each client stands for a process."""

from __future__ import annotations

import random
import time
from collections import Counter
from pathlib import Path

import pytest

from harness.member_process import MemberFactory, MemberProcess
from harness.polling import HANG_SECONDS
from kvorum import AccessDenied, Client
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client.internal import send
from kvorum.client.operations import shared_leases
from kvorum.client.rpc_methods import LEASE_GRANT, LEASES, TIME_TO_LIVE

pytestmark = pytest.mark.realtime

YEAR = 365 * 86_400


@pytest.fixture(autouse=True)
def date(monkeypatch: pytest.MonkeyPatch) -> float:
    """One that no other test has, because leases belong to no namespace."""
    now = time.time() + random.SystemRandom().randrange(10**9) * YEAR
    monkeypatch.setattr(shared_leases, "time", lambda: now)
    return now


def put(server: MemberProcess, db: Client, key: str, ttl: int = YEAR) -> int:
    """Write a key in a new process, and return its lease."""
    with Client(server.endpoint, timeout=HANG_SECONDS) as client:
        client.put(db._view.namespace.to_server_key(key), "", ttl=ttl)
    lease = db.get(key).lease
    assert ttl <= send(db, TIME_TO_LIVE, pb.LeaseTimeToLiveRequest(ID=lease)).TTL <= 1.1 * ttl
    return lease


def test_similar_lifetimes_share_one_lease(server: MemberProcess, db: Client) -> None:
    assert len({put(server, db, "key", YEAR - age) for age in range(5)}) == 1


def test_lease_with_too_little_time_is_skipped(
    server: MemberProcess, db: Client, date: float
) -> None:
    """A process whose clock is behind finds a lease that is older than it expects."""
    ttl = shared_leases._round_up(YEAR)
    old = shared_leases.derive_lease_id("", ttl, int(date // (ttl // 20)), 1)
    send(db, LEASE_GRANT, pb.LeaseGrantRequest(ID=old, TTL=YEAR - 1))
    assert len({put(server, db, "key") for _ in range(5)} - {old}) in (1, 2)


def test_keys_per_lease_are_limited(
    server: MemberProcess, db: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shared_leases, "_MAX_KEYS_PER_LEASE", 4)
    monkeypatch.setattr(shared_leases, "_KEYS_PER_COUNT", 2)
    for number in range(16):
        put(server, db, f"own process {number}")
    for number in range(16):
        db.put(f"same process {number}", "", ttl=YEAR)
    counts = Counter(entry.lease for entry in db.range()).values()
    assert max(counts) < 4 + 2
    assert len(counts) <= 2 * sum(count >= 4 for count in counts) + 1


@pytest.mark.parametrize("may_read", [True, False])
def test_key_of_another_role_does_not_block_a_write(
    members: MemberFactory, kvorum: Path, *, may_read: bool
) -> None:
    member = members(kvorum, flags=["--bcrypt-cost=4"]).start()
    with Client(member.endpoint, user="root", password="secret", timeout=HANG_SECONDS) as root:
        for name in "root", "web":
            root.auth.add_user(name, password="secret")
            root.auth.add_role(name)
            root.auth.grant_role(name, name)
        root.auth.grant_permission("web", "readwrite", prefix="web/")
        root.auth.grant_permission("web", "read", prefix="other/" if may_read else "unused/")
        root.auth.enable()
        for _ in range(2):
            with Client(member.endpoint, user="web", password="secret", timeout=HANG_SECONDS) as db:
                db.put("web/key", "", ttl=YEAR)
                root.put("other/key", "", lease=root.get("web/key").lease)
        with Client(member.endpoint, user="web", password="secret", timeout=HANG_SECONDS) as db:
            for _ in range(3):
                with pytest.raises(AccessDenied):
                    db.put("other/key", "", ttl=YEAR)
        assert len(send(root, LEASES, pb.LeaseLeasesRequest()).leases) <= 3
