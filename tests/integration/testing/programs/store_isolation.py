"""Sample user tests: each test gets an empty store, whatever the previous test left behind."""

from __future__ import annotations

import grpc
import pytest

from kvorum._wire.pb import etcdserverpb as pb
from kvorum.testing import Member

LEAKED_RESOURCES: list[object] = []


@pytest.mark.parametrize("iteration", range(4))
def test_store_starts_empty(kvorum: Member, iteration: int) -> None:
    channel = grpc.insecure_channel(kvorum.endpoint)
    LEAKED_RESOURCES.append(channel)

    def call_rpc(method: str, request: bytes) -> bytes:
        body: bytes = channel.unary_unary(f"/etcdserverpb.{method}")(request, timeout=10)
        return body

    range_all = pb.RangeRequest(key=b"\0", range_end=b"\0").SerializeToString()
    response = pb.RangeResponse.FromString(call_rpc("KV/Range", range_all))
    assert (response.header.revision, response.count) == (1, 0)
    assert not pb.LeaseLeasesResponse.FromString(call_rpc("Lease/LeaseLeases", b"")).leases
    assert not pb.AlarmResponse.FromString(call_rpc("Maintenance/Alarm", b"")).alarms
    assert not pb.AuthStatusResponse.FromString(call_rpc("Auth/AuthStatus", b"")).enabled

    call_rpc("KV/Put", pb.PutRequest(key=b"k", value=b"v").SerializeToString())
    call_rpc("Lease/LeaseGrant", pb.LeaseGrantRequest(TTL=3600).SerializeToString())
    watch = pb.WatchRequest(create_request=pb.WatchCreateRequest(key=b"k"))
    LEAKED_RESOURCES.append(
        channel.stream_stream("/etcdserverpb.Watch/Watch")(iter([watch.SerializeToString()]))
    )
    alarm = pb.AlarmRequest(action=pb.AlarmRequest.ACTIVATE, alarm=pb.NOSPACE, memberID=1)
    call_rpc("Maintenance/Alarm", alarm.SerializeToString())
    call_rpc("Auth/UserAdd", pb.AuthUserAddRequest(name="root", password="x").SerializeToString())
    call_rpc(
        "Auth/UserGrantRole",
        pb.AuthUserGrantRoleRequest(user="root", role="root").SerializeToString(),
    )
    call_rpc("Auth/AuthEnable", b"")
