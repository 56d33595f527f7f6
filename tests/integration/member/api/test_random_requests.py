"""Tests that a member responds to arbitrary requests, keeps running, and can restart afterwards.

A log entry that cannot be applied would crash the member on every start. The member must therefore
write a request to the log only if the request can be decoded and applied.
"""

from __future__ import annotations

import asyncio
import random
import shutil
from pathlib import Path
from typing import Any

import pytest
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message_factory import GetMessageClass

from harness.embedded_member import (
    MemberClient,
    async_test,
    make_member_config,
    run_member_with_config,
    wait_for_stream_end,
)
from harness.grpc_client import ALARM, HASH_KV, RANGE
from harness.polling import HANG_SECONDS
from kvorum._member.api.method_table import METHODS
from kvorum._member.api.rpc.health import HealthService
from kvorum._member.api.rpc.service_registry import build_method_table
from kvorum._wire.http2.core import RpcError
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb import healthpb, is_repeated

REQUEST_COUNT = 1500
SEEDS = [1, 2]
INTEGER_VALUES = [0, 0, 1, 2, 3, 5, -1, 100, 2**31, 2**63 - 1, -(2**63)]
BYTES_VALUES = [b"", b"a", b"b", b"\0", b"\xff", b"a\0", b"k" * 300, b"\xff" * 40]

UNARY_SERVICES = ("etcdserverpb.Auth", "insightpb.Insight")
UNARY_METHODS = {
    "/etcdserverpb.KV/Range": pb.RangeRequest,
    "/etcdserverpb.KV/Put": pb.PutRequest,
    "/etcdserverpb.KV/DeleteRange": pb.DeleteRangeRequest,
    "/etcdserverpb.KV/Txn": pb.TxnRequest,
    "/etcdserverpb.KV/Compact": pb.CompactionRequest,
    "/etcdserverpb.Lease/LeaseGrant": pb.LeaseGrantRequest,
    "/etcdserverpb.Lease/LeaseRevoke": pb.LeaseRevokeRequest,
    "/etcdserverpb.Lease/LeaseTimeToLive": pb.LeaseTimeToLiveRequest,
    "/etcdserverpb.Lease/LeaseLeases": pb.LeaseLeasesRequest,
    "/etcdserverpb.Maintenance/Alarm": pb.AlarmRequest,
    "/etcdserverpb.Maintenance/Status": pb.StatusRequest,
    "/etcdserverpb.Maintenance/Hash": pb.HashRequest,
    "/etcdserverpb.Maintenance/HashKV": pb.HashKVRequest,
    "/etcdserverpb.Maintenance/MoveLeader": pb.MoveLeaderRequest,
    "/etcdserverpb.Maintenance/Downgrade": pb.DowngradeRequest,
    "/etcdserverpb.Cluster/MemberList": pb.MemberListRequest,
    "/etcdserverpb.Cluster/MemberAdd": pb.MemberAddRequest,
    "/etcdserverpb.Cluster/MemberRemove": pb.MemberRemoveRequest,
    "/etcdserverpb.Cluster/MemberUpdate": pb.MemberUpdateRequest,
    "/etcdserverpb.Cluster/MemberPromote": pb.MemberPromoteRequest,
    "/grpc.health.v1.Health/Check": healthpb.HealthCheckRequest,
    **{path: rpc.request for path, rpc in METHODS.items() if rpc.service in UNARY_SERVICES},
}
CONCURRENCY_SERVICES = ("v3lockpb.Lock", "v3electionpb.Election")
STREAM_METHODS = {
    "/etcdserverpb.KV/RangeStream": pb.RangeRequest,
    "/etcdserverpb.Watch/Watch": pb.WatchRequest,
    "/etcdserverpb.Lease/LeaseKeepAlive": pb.LeaseKeepAliveRequest,
    "/grpc.health.v1.Health/Watch": healthpb.HealthCheckRequest,
    # These methods are unary but may block, so they are opened as streams and canceled.
    **{path: rpc.request for path, rpc in METHODS.items() if rpc.service in CONCURRENCY_SERVICES},
}
WEIGHTED_UNARY_PATHS = [*UNARY_METHODS, *["/etcdserverpb.KV/Put", "/etcdserverpb.KV/Txn"] * 4]


class RandomProtobufGenerator:
    """Generates random messages in which any field may be set to any value of its type."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)

    def random_message(self, message_class: Any, depth: int = 0) -> Any:
        message = message_class()
        for field in message_class.DESCRIPTOR.fields:
            if self.rng.random() < 0.5:
                self._fill_field(message, field, depth)
        return message

    def _fill_field(self, message: Any, field: FieldDescriptor, depth: int) -> None:
        if field.message_type is not None:
            self._fill_message_field(message, field, depth)
            return
        value = self._random_value(field)
        if is_repeated(field):
            getattr(message, field.name).extend([value] * self.rng.randrange(3))
        else:
            setattr(message, field.name, value)

    def _fill_message_field(self, message: Any, field: FieldDescriptor, depth: int) -> None:
        if depth > 6:
            return
        target = getattr(message, field.name)
        message_class = GetMessageClass(field.message_type)
        if is_repeated(field):
            target.extend(
                [
                    self.random_message(message_class, depth + 1)
                    for _ in range(self.rng.randrange(4))
                ]
            )
        else:
            target.CopyFrom(self.random_message(message_class, depth + 1))

    def _random_value(self, field: FieldDescriptor) -> Any:
        rng = self.rng
        if field.enum_type is not None:
            return rng.choice([0, 0, 1, 1, 2, 3, 4, 5, 9, -1, 2**31 - 1])
        if field.cpp_type == FieldDescriptor.CPPTYPE_BOOL:
            return rng.random() < 0.5
        if field.type == FieldDescriptor.TYPE_BYTES:
            return rng.choice(BYTES_VALUES)
        if field.type == FieldDescriptor.TYPE_STRING:
            return rng.choice(["", "a", "é\0"])
        unsigned = field.cpp_type == FieldDescriptor.CPPTYPE_UINT64
        number = rng.choice(INTEGER_VALUES)
        if field.cpp_type == FieldDescriptor.CPPTYPE_UINT32:
            return abs(number) % 2**32
        return number % 2**64 if unsigned else number

    def corrupt_message(self) -> bytes:
        """Return a serialized message with a few bytes changed, removed or inserted."""
        message_class = self.rng.choice(list(UNARY_METHODS.values()))
        data = bytearray(self.random_message(message_class).SerializeToString() or b"\n")
        for _ in range(self.rng.randrange(1, 4)):
            offset = self.rng.randrange(len(data) + 1)
            data[offset : offset + self.rng.randrange(3)] = self.rng.randbytes(1)
        return bytes(data)


async def try_unary_call(client: MemberClient, path: str, message: bytes) -> bool:
    """Make a unary call and return whether it succeeded."""
    try:
        await client.unary(path, message, timeout=HANG_SECONDS)
    except RpcError:
        return False
    return True


async def send_random_stream(client: MemberClient, generator: RandomProtobufGenerator) -> None:
    path = generator.rng.choice(list(STREAM_METHODS))
    call = await client.open_stream(path, timeout=HANG_SECONDS)
    try:
        for _ in range(generator.rng.randrange(1, 5)):
            message = generator.random_message(STREAM_METHODS[path]).SerializeToString()
            await call.send(
                message if generator.rng.random() < 0.9 else generator.corrupt_message()
            )
    except RpcError:
        pass  # the server has already closed the stream
    if generator.rng.random() < 0.5:
        await call.close_send()
    if path.endswith("RangeStream"):
        await wait_for_stream_end(call)
    call.cancel()


async def disarm_alarms(client: MemberClient) -> None:
    """Disarm all alarms, which would otherwise block later requests."""
    for alarm in (await client.call(ALARM)).alarms:
        fields = {"memberID": alarm.memberID, "alarm": alarm.alarm}
        await client.call(ALARM, action=pb.AlarmRequest.DEACTIVATE, **fields)


async def fetch_store_fingerprint(client: MemberClient) -> tuple[Any, ...]:
    response = await client.call(RANGE, key=b"\0", range_end=b"\0")
    revision = response.header.revision
    return (await client.call(HASH_KV, revision=revision)).hash, revision, list(response.kvs)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
@async_test
async def test_random_requests_do_not_crash_member_or_break_restart(
    tmp_path: Path, seed: int
) -> None:
    generator = RandomProtobufGenerator(seed)
    config = make_member_config(tmp_path, bcrypt_cost=4)
    successes = 0
    async with run_member_with_config(config):
        pass
    # With this copy, the last start has to apply the entire log again.
    shutil.copytree(config.snap_dir, tmp_path / "initial")
    async with run_member_with_config(config) as (member, client):
        for number in range(REQUEST_COUNT):
            path = generator.rng.choice(WEIGHTED_UNARY_PATHS)
            message = generator.random_message(UNARY_METHODS[path]).SerializeToString()
            if generator.rng.random() < 0.1:
                message = generator.corrupt_message()
            successes += await try_unary_call(client, path, message)
            if number % 50 == 0:
                await send_random_stream(client, generator)
                await disarm_alarms(client)
            assert not member.server.failure.done(), (path, message)
        await disarm_alarms(client)
        # Advance the revision, so that the hash is not taken at the compaction revision.
        await client.put(b"last")
        before = await fetch_store_fingerprint(client)
    assert successes > REQUEST_COUNT / 4
    shutil.copytree(tmp_path / "initial", config.snap_dir, dirs_exist_ok=True)
    async with run_member_with_config(config) as (_, client):
        assert await fetch_store_fingerprint(client) == before


@pytest.mark.interpreted_only
def test_method_tables_cover_served_methods() -> None:
    """The method tables in this module cover the methods that the server registers."""

    class PermissiveStub:
        def __getattr__(self, name: str) -> Any:
            return PermissiveStub()

        def __call__(self, *arguments: Any) -> Any:
            return PermissiveStub()

        def __truediv__(self, other: float) -> float:
            return other

        __rmul__ = __truediv__

    served = set(build_method_table(PermissiveStub(), HealthService()))
    expected = UNARY_METHODS.keys() | STREAM_METHODS.keys()
    assert served - expected == {
        "/etcdserverpb.Maintenance/Defragment",
        "/etcdserverpb.Maintenance/Snapshot",
        "/grpc.health.v1.Health/List",
    }
    assert expected <= served


@pytest.mark.slow
@async_test
async def test_member_survives_concurrent_hostile_clients(tmp_path: Path) -> None:
    async with run_member_with_config(make_member_config(tmp_path, bcrypt_cost=4)) as (
        member,
        client,
    ):

        async def send_random_requests(seed: int) -> None:
            generator, other_client = RandomProtobufGenerator(seed), client.new_connection()
            for _ in range(60):
                path = generator.rng.choice(WEIGHTED_UNARY_PATHS)
                await try_unary_call(
                    other_client,
                    path,
                    generator.random_message(UNARY_METHODS[path]).SerializeToString(),
                )
                await send_random_stream(other_client, generator)
            await other_client.close()

        await asyncio.gather(*(send_random_requests(seed) for seed in range(10)))
        await disarm_alarms(client)
        assert not member.server.failure.done()
        assert await client.put(b"k") > 1
