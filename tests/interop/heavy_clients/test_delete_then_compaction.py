"""Watchers that are up to date receive a large delete, even if a compaction follows at once."""

from __future__ import annotations

from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from harness.grpc_client import (
    COMPACT,
    DELETE_RANGE,
    LEASE_GRANT,
    LEASE_REVOKE,
    PUT,
    RANGE,
    TXN,
    WATCH_PATH,
    GrpcClient,
)
from harness.member_process import MemberFactory
from harness.process_cluster import sort_leader_first, start_cluster
from harness.server_binaries import is_kvorum_binary
from kvorum._wire.pb import etcdserverpb as pb
from tests.interop.heavy_clients.test_go_client import DISTANT_FLAGS
from tests.interop.heavy_clients.test_grpcio_client import read_responses

pytestmark = pytest.mark.slow

KEYS = [b"k%05d" % number for number in range(15_000)]
VALUE = b"v" * 250  # with these as previous values, one response fills a stream
WATCH = pb.WatchRequest(create_request={"key": b"k", "range_end": b"l", "prev_kv": True})


@pytest.mark.parametrize("removal", ["delete", "revoke"])
def test_watchers_of_leader_and_follower_receive_all_events(
    members: MemberFactory, server: Path, removal: str
) -> None:
    cluster = [members(server, name=name) for name in "ab"]
    start_cluster(cluster, "--max-txn-ops=1000", *DISTANT_FLAGS)
    with ExitStack() as stack:
        leader, follower = (
            stack.enter_context(GrpcClient(member.endpoint))
            for member in sort_leader_first(cluster)
        )
        lease = leader.call(LEASE_GRANT, TTL=600).ID
        puts = [{"request_put": {"key": key, "value": VALUE, "lease": lease}} for key in KEYS]
        for start in range(0, len(puts), 1000):
            leader.call(TXN, success=puts[start : start + 1000])
        watches = []
        for client in leader, follower:
            client.call(RANGE, key=b"k")  # waits until the puts are applied
            stream = stack.enter_context(closing(client.open_stream(WATCH_PATH)))
            stream.send(WATCH.SerializeToString())
            watches.append(read_responses(stream, pb.WatchResponse))
            assert next(watches[-1]).created

        if removal == "delete":
            leader.call(DELETE_RANGE, key=b"k", range_end=b"l")
        else:
            leader.call(LEASE_REVOKE, ID=lease)
        leader.call(PUT, key=b"k")
        revision = leader.call(PUT, key=b"other").header.revision
        leader.call(COMPACT, revision=revision, physical=True)

        for responses in watches:
            events = next(responses).events
            assert sorted(event.kv.key for event in events) == KEYS
            if is_kvorum_binary(server):  # etcd omits those that it looks up after the compaction
                assert {event.prev_kv.value for event in events} == {VALUE}
            assert [event.kv.key for event in next(responses).events] == [b"k"]
