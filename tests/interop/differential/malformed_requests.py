"""Requests that no client library would send. A server must either reject or tolerate them."""

from __future__ import annotations

from harness.grpc_client import (
    COMPACT,
    DELETE_RANGE,
    KEEP_ALIVE_PATH,
    LEASE_GRANT,
    LEASE_TTL,
    PUT,
    RANGE,
    TXN,
    WATCH_PATH,
)
from kvorum._wire.pb import etcdserverpb as pb
from tests.interop.differential.steps import RequestStep, StepKind
from tests.interop.differential.store_model import StoreModel

_UNARY_RPCS = [RANGE, PUT, DELETE_RANGE, TXN, COMPACT, LEASE_GRANT, LEASE_TTL]

# Byte strings that are invalid for every protobuf message type.
_INVALID_PROTOBUFS = {
    "length beyond the end": b"\x0a\x64abc",
    "varint without an end": b"\x18" + b"\xff" * 12,
    "field number 0": b"\x00\x01",
    "group end alone": b"\x0c",
    "half a tag": b"\xff",
    "reserved wire type": b"\x0f\x01",
    "length of 2^31": b"\x0a\x80\x80\x80\x80\x08",
}

# Unusual but valid encodings of the key "k00". They work for both Range and Put.
_NONCANONICAL_PROTOBUFS = [
    b"\x0a\x03k00\xa2\x1f\x03xyz",  # an unknown field
    b"\x0a\x01a\x0a\x03k00",  # a repeated key field: the last value wins
    b"\x8a\x00\x03k00",  # the tag is encoded in more bytes than needed
    b"\x0a\x83\x00k00",  # the length is encoded in more bytes than needed
    b"\xa3\x1f\xa4\x1f\x0a\x03k00",  # an unknown group
]

_UNKNOWN_PATHS = [
    "/etcdserverpb.KV/Nope",
    "/etcdserverpb.Nothing/Range",
    "/etcdserverpb.Lease/Steal",
]


def make_malformed_step(model: StoreModel) -> RequestStep:
    factories = [
        _make_invalid_protobuf_step,
        _make_invalid_protobuf_step,
        _make_noncanonical_protobuf_step,
        _make_wrong_wire_type_step,
        _make_invalid_sort_step,
        _make_unknown_method_step,
        _make_malformed_keep_alive_step,
    ]
    return model.rng.choice(factories)(model)


def _make_invalid_protobuf_step(model: StoreModel) -> RequestStep:
    return RequestStep(
        StepKind.CALL,
        model.rng.choice(_UNARY_RPCS).path,
        model.rng.choice(list(_INVALID_PROTOBUFS.values())),
    )


def _make_noncanonical_protobuf_step(model: StoreModel) -> RequestStep:
    rpc = model.rng.choice([RANGE, PUT, DELETE_RANGE])
    return RequestStep(StepKind.CALL, rpc.path, model.rng.choice(_NONCANONICAL_PROTOBUFS))


def _make_wrong_wire_type_step(model: StoreModel) -> RequestStep:
    """Return a request whose key is wrongly encoded as a varint."""
    rpc = model.rng.choice([RANGE, PUT, DELETE_RANGE])
    return RequestStep(StepKind.CALL, rpc.path, b"\x08\x05")


def _make_invalid_sort_step(model: StoreModel) -> RequestStep:
    key = model.pick_key()
    if model.percent_chance(50):
        request = pb.RangeRequest(
            key=key, range_end=b"\0", sort_order=model.rng.choice([3, 99, -1])
        )
    else:
        request = pb.RangeRequest(key=key, sort_target=model.rng.choice([5, 1000, -4]))
    return RequestStep(StepKind.CALL, RANGE.path, request.SerializeToString())


def _make_unknown_method_step(model: StoreModel) -> RequestStep:
    return RequestStep(StepKind.CALL, model.rng.choice(_UNKNOWN_PATHS), b"")


def _make_malformed_keep_alive_step(model: StoreModel) -> RequestStep:
    return RequestStep(
        StepKind.KEEP_ALIVE, KEEP_ALIVE_PATH, model.rng.choice(list(_INVALID_PROTOBUFS.values()))
    )


def make_oversized_step(model: StoreModel) -> RequestStep:
    """Return a step that exceeds the request limit (1.5 MiB) or the transport limit (2 MiB)."""
    size = model.rng.choice([1_600_000, 1_900_000, 2_100_000, 3_000_000])
    if model.percent_chance(25):
        request = pb.RangeRequest(key=b"x" * size)
        return RequestStep(StepKind.CALL, RANGE.path, request.SerializeToString())
    put = pb.PutRequest(key=model.pick_key(), value=b"\0" * size)
    if model.percent_chance(70):
        return RequestStep(StepKind.CALL, PUT.path, put.SerializeToString())
    txn = pb.TxnRequest(success=[pb.RequestOp(request_put=put)])
    return RequestStep(StepKind.CALL, TXN.path, txn.SerializeToString())


def make_negative_revision_watch_step(model: StoreModel, stream: int) -> RequestStep:
    create = pb.WatchCreateRequest(key=model.pick_key(), start_revision=-model.rng.randint(1, 5))
    return RequestStep(
        StepKind.WATCH_CREATE,
        WATCH_PATH,
        pb.WatchRequest(create_request=create).SerializeToString(),
        stream=stream,
    )


def make_malformed_watch_step(model: StoreModel, stream: int) -> RequestStep:
    return RequestStep(
        StepKind.WATCH_RAW,
        WATCH_PATH,
        model.rng.choice(list(_INVALID_PROTOBUFS.values())),
        stream=stream,
    )
