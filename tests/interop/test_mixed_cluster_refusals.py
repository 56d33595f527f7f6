"""A write through a Kvorum member is refused by all members or by none, even by an old etcd that
skips some checks."""

from __future__ import annotations

from pathlib import Path

import pytest

from harness.auth_enabled_member import auth_rpc
from harness.embedded_member import txn_op
from harness.grpc_client import ALARM, COMPACT, PUT, RANGE, TXN, GrpcClient, RpcFailedError
from harness.member_process import MemberFactory, MemberProcess
from harness.polling import HANG_SECONDS
from harness.process_cluster import (
    assert_same_state,
    call_member,
    move_leader,
    start_cluster,
)
from harness.server_binaries import EtcdBinaries
from kvorum import Client
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client.errors import QuotaExceeded

pytestmark = [pytest.mark.slow, pytest.mark.etcd]

ALARM_FIELDS = {"memberID": 1, "alarm": pb.NOSPACE}


@pytest.fixture(params=["kvorum leads", "etcd leads"])
def cluster(
    members: MemberFactory, kvorum: Path, etcd35: EtcdBinaries, request: pytest.FixtureRequest
) -> list[MemberProcess]:
    cluster = [members(kvorum, name="a"), members(etcd35.etcd, name="b")]
    start_cluster(cluster, "--bcrypt-cost=4")
    move_leader(cluster, cluster[request.param == "etcd leads"])
    return cluster


def nest(*operations: pb.RequestOp) -> list[pb.RequestOp]:
    return [txn_op("txn", success=operations)]


def race(
    client: GrpcClient,
    path: str,
    change: bytes,
    txns: list[pb.TxnRequest],
    metadata: tuple[tuple[str, str], ...] = (),
) -> None:
    """Send the transactions right behind a change, so that they are proposed before it applies."""
    calls = [(path, change), *((TXN.path, txn.SerializeToString()) for txn in txns)]
    futures = [
        client._channel.unary_unary(path).future(body, timeout=HANG_SECONDS, metadata=metadata)
        for path, body in calls
    ]
    futures[0].result()
    for future in futures:
        future.exception()


def test_nested_puts_around_an_alarm(cluster: list[MemberProcess]) -> None:
    with GrpcClient(cluster[0].endpoint) as client:
        for number, action in enumerate(["ACTIVATE", "DEACTIVATE"] * 5):
            puts = [txn_op("put", key=b"%d/%d" % (number, key)) for key in range(50)]
            txns = [pb.TxnRequest(success=nest(put)) for put in puts]
            alarm = pb.AlarmRequest(action=action, **ALARM_FIELDS)
            race(client, ALARM.path, alarm.SerializeToString(), txns)
        (outer,) = client.call(TXN, success=txns[0].success).responses
        assert outer.response_txn.responses[0].HasField("response_put")
    assert_same_state(cluster)


def test_nested_writes_around_a_change_of_the_users(cluster: list[MemberProcess]) -> None:
    """Kvorum refuses a request that was authorized before the change."""
    with GrpcClient(cluster[0].endpoint) as client:
        client.call(TXN, success=[txn_op("put", key=b"%d" % key) for key in range(100)])
        client.call(auth_rpc("UserAdd"), name="root", password="pw")
        client.call(auth_rpc("UserGrantRole"), user="root", role="root")
        client.call(auth_rpc("AuthEnable"))
        token = (
            ("token", client.call(auth_rpc("Authenticate"), name="root", password="pw").token),
        )
        for number in range(10):
            kind = "put" if number % 2 else "delete_range"
            keys = [b"%d" % (10 * number + offset) for offset in range(10)]
            txns = [pb.TxnRequest(success=nest(txn_op(kind, key=key))) for key in keys]
            role = pb.AuthRoleAddRequest(name=str(number)).SerializeToString()
            race(client, auth_rpc("RoleAdd").path, role, txns, token)
        assert client.call_raw(auth_rpc("AuthDisable").path, b"", metadata=token).ok
    assert_same_state(cluster)


@pytest.mark.parametrize("revision", [1, 1000], ids=["compacted", "future"])
def test_write_beside_a_range_that_fails(cluster: list[MemberProcess], revision: int) -> None:
    call_member(cluster[0], PUT, key=b"k")
    call_member(cluster[0], COMPACT, revision=2)
    operations = [txn_op("range", key=b"k", revision=revision), txn_op("put", key=b"new")]
    with pytest.raises(RpcFailedError, match="required revision"):
        call_member(cluster[0], TXN, success=operations)
    assert not any(call_member(member, RANGE, key=b"new").kvs for member in cluster)


def test_put_many_stops_at_an_alarm_on_all_members(cluster: list[MemberProcess]) -> None:
    def generate_pairs(member: MemberProcess):
        for number in range(5000):
            if number == 1000:
                call_member(member, ALARM, action="ACTIVATE", **ALARM_FIELDS)
            yield str(number), ""

    for member in cluster:
        with Client(member.endpoint, timeout=HANG_SECONDS) as db, pytest.raises(QuotaExceeded):
            db.put_many(generate_pairs(member))
        assert len({call_member(one, RANGE, key=b"k").header.revision for one in cluster}) == 1
        call_member(member, ALARM, action="DEACTIVATE", **ALARM_FIELDS)
