"""A user's tests: whatever a test leaves behind, the next one has an empty store."""

from __future__ import annotations

import grpc
import pytest

from kvorum.common.pb import etcdserverpb as pb
from kvorum.testing import Member

LEFT: list[object] = []


@pytest.mark.parametrize("turn", range(4))
def test_an_empty_store(kvorum: Member, turn: int) -> None:
    channel = grpc.insecure_channel(kvorum.endpoint)
    LEFT.append(channel)

    def call(method: str, request: bytes) -> bytes:
        answer: bytes = channel.unary_unary(f"/etcdserverpb.{method}")(request, timeout=10)
        return answer

    everything = pb.RangeRequest(key=b"\0", range_end=b"\0").SerializeToString()
    found = pb.RangeResponse.FromString(call("KV/Range", everything))
    assert (found.header.revision, found.count) == (1, 0)
    assert not pb.LeaseLeasesResponse.FromString(call("Lease/LeaseLeases", b"")).leases
    assert not pb.AlarmResponse.FromString(call("Maintenance/Alarm", b"")).alarms
    assert not pb.AuthStatusResponse.FromString(call("Auth/AuthStatus", b"")).enabled

    call("KV/Put", pb.PutRequest(key=b"k", value=b"v").SerializeToString())
    call("Lease/LeaseGrant", pb.LeaseGrantRequest(TTL=3600).SerializeToString())
    watch = pb.WatchRequest(create_request=pb.WatchCreateRequest(key=b"k"))
    LEFT.append(
        channel.stream_stream("/etcdserverpb.Watch/Watch")(iter([watch.SerializeToString()]))
    )
    alarm = pb.AlarmRequest(action=pb.AlarmRequest.ACTIVATE, alarm=pb.NOSPACE, memberID=1)
    call("Maintenance/Alarm", alarm.SerializeToString())
    call("Auth/UserAdd", pb.AuthUserAddRequest(name="root", password="x").SerializeToString())
    call(
        "Auth/UserGrantRole",
        pb.AuthUserGrantRoleRequest(user="root", role="root").SerializeToString(),
    )
    call("Auth/AuthEnable", b"")
