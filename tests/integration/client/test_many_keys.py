"""`put_many` and `range` overlap their work with the server's, and still keep the order."""

from __future__ import annotations

import random
from itertools import count

import pytest

from harness.client_forms import ClientRunner
from harness.polling import HANG_SECONDS
from kvorum import AccessDenied, Client, OutcomeUnknown
from kvorum._common.errors import Code
from kvorum._wire.http2.core.grpc_headers import RpcError
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client.rpc_methods import STATUS, TXN

pytestmark = pytest.mark.realtime


def make_pairs(rng):
    """Return pairs with repeated keys and a few large values. Each value starts with its index."""
    total = rng.choice([1, 128, 129, 257, 1905, 1906, rng.randrange(2000, 5000)])
    pairs = []
    for index in range(total):
        key = rng.randrange(index + 1) if rng.random() < 0.001 else index
        size = 600_000 if rng.random() < 0.001 else rng.randrange(50)
        pairs.append((f"{key:05}", b"%d " % index + bytes(size)))
    return pairs


def read_all(client, db, **options):
    async def collect():
        entries = db.range(**options)
        return [one async for one in entries] if client.is_async else list(entries)

    return [(one.key, one.value) for one in client.start(collect()).result(HANG_SECONDS)]


@pytest.mark.parametrize("form", ["blocking", "async"])
def test_random_pairs_are_read_back(server, db, form, seed):
    rng = random.Random(seed)
    with ClientRunner(form, server.endpoint, timeout=HANG_SECONDS) as client:
        for container in list, iter, dict:
            pairs = make_pairs(rng)
            view = client.db.namespace(db._view.namespace.prefix).namespace(container.__name__)
            written = client.call(view.put_many, container(pairs))
            assert written == len(dict(pairs) if container is dict else pairs)
            expected, limit = sorted(dict(pairs).items()), rng.randrange(len(pairs) + 2)
            assert read_all(client, view) == expected
            assert read_all(client, view, limit=limit, reverse=True) == expected[::-1][:limit]


@pytest.mark.parametrize("failure", ["lost request", "bad pair", "lower limit"])
def test_failure_leaves_no_gap(db, failure, seed, monkeypatch):
    rng = random.Random(seed)
    pairs = [(f"{index:05}", b"") for index in range(5000)]
    failing_txn, txns, send = rng.randrange(1, 3), count(), db._transport._send

    def send_or_fail(step):
        if step.path == TXN.path and failure != "bad pair" and next(txns) == failing_txn:
            step.companion.run()
            if failure == "lost request":
                raise RpcError(Code.UNAVAILABLE, "the connection was reset")
            raise RpcError(Code.INVALID_ARGUMENT, "etcdserver: too many operations in txn request")
        return send(step)

    monkeypatch.setattr(db._transport, "_send", send_or_fail)
    if failure == "lower limit":
        assert db.put_many(pairs) == len(pairs)
    else:
        with pytest.raises(TypeError if failure == "bad pair" else OutcomeUnknown):
            db.put_many(
                [*pairs[:4000], "no pair", *pairs[4000:]] if failure == "bad pair" else pairs
            )
    entries = sorted(db.range(), key=lambda entry: (entry.mod_revision, entry.key))
    assert entries
    assert [entry.key for entry in entries] == [key for key, _ in pairs[: len(entries)]]
    assert (len(entries) == len(pairs)) == (failure == "lower limit")


def test_server_with_a_low_limit_gets_everything(members, kvorum):
    member = members(kvorum, flags=["--max-txn-ops=100"]).start()
    with Client(member.endpoint, timeout=HANG_SECONDS) as db:
        assert db.put_many({str(number): "" for number in range(2000)}) == db.count() == 2000


def test_permissions_apply_to_every_batch(members, etcd35):
    """etcd 3.5 does not check those of nested transactions."""
    member = members(etcd35.etcd).start()
    with Client(member.endpoint, timeout=HANG_SECONDS) as db:
        db.auth.add_role("writer")
        db.auth.grant_permission("writer", prefix="own/", access="write")
        for user, role in ("root", "root"), ("ada", "writer"):
            db.auth.add_user(user, password="secret")
            db.auth.grant_role(user, role)
        db.auth.enable()
    keys = [f"{'own' if number < 600 else 'other'}/{number}" for number in range(2000)]
    with (
        Client(member.endpoint, user="ada", password="secret", timeout=HANG_SECONDS) as db,
        pytest.raises(AccessDenied),
    ):
        db.put_many(dict.fromkeys(keys, ""))


@pytest.mark.parametrize("oldest_member", ["", "3.5.0", "3.6.0", "3.7.0"])
def test_transactions_are_nested_only_if_all_members_check_them(db, oldest_member, monkeypatch):
    txns, send = [], db._transport._send

    def send_and_record(step):
        if step.path == STATUS.path:
            status = pb.StatusResponse(version="3.7.5", storageVersion=oldest_member)
            return status.SerializeToString()
        if step.path == TXN.path:
            txns.append(pb.TxnRequest.FromString(step.message))
        return send(step)

    monkeypatch.setattr(db._transport, "_send", send_and_record)
    assert db.put_many({str(number): "" for number in range(2500)}) == db.count() == 2500
    is_nested = any(op.HasField("request_txn") for txn in txns for op in txn.success)
    assert is_nested == (oldest_member == "3.7.0")
    # etcd 3.7.0 counts only such a put against the quota.
    assert all(txn.success[0].HasField("request_put") for txn in txns)
