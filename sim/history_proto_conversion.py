"""Converts between etcd's protobuf messages and the types in `kvorum.testing.history`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb import mvccpb
from kvorum.testing.history import (
    Compare,
    Delete,
    DeleteResult,
    Event,
    Get,
    GetResult,
    KeyValue,
    Put,
    PutResult,
    Request,
    Result,
    Revoke,
    RevokeResult,
    TxnResult,
)

PUT: Final = "/etcdserverpb.KV/Put"
RANGE: Final = "/etcdserverpb.KV/Range"
DELETE: Final = "/etcdserverpb.KV/DeleteRange"
TXN: Final = "/etcdserverpb.KV/Txn"
COMPACT: Final = "/etcdserverpb.KV/Compact"
WATCH: Final = "/etcdserverpb.Watch/Watch"
GRANT: Final = "/etcdserverpb.Lease/LeaseGrant"
REVOKE: Final = "/etcdserverpb.Lease/LeaseRevoke"
KEEP_ALIVE: Final = "/etcdserverpb.Lease/LeaseKeepAlive"
TIME_TO_LIVE: Final = "/etcdserverpb.Lease/LeaseTimeToLive"
MEMBER_ADD: Final = "/etcdserverpb.Cluster/MemberAdd"
MEMBER_PROMOTE: Final = "/etcdserverpb.Cluster/MemberPromote"
MEMBER_REMOVE: Final = "/etcdserverpb.Cluster/MemberRemove"
ALARM: Final = "/etcdserverpb.Maintenance/Alarm"
MOVE_LEADER: Final = "/etcdserverpb.Maintenance/MoveLeader"

_COMPARE_TARGETS: Final = {
    "version": (pb.Compare.VERSION, "version"),
    "create": (pb.Compare.CREATE, "create_revision"),
    "mod": (pb.Compare.MOD, "mod_revision"),
    "value": (pb.Compare.VALUE, "value"),
    "lease": (pb.Compare.LEASE, "lease"),
}
_COMPARE_OPERATORS: Final = {
    "=": pb.Compare.EQUAL,
    "!=": pb.Compare.NOT_EQUAL,
    "<": pb.Compare.LESS,
    ">": pb.Compare.GREATER,
}


def encode_request(request: Request) -> tuple[str, bytes]:
    """Return the gRPC method path and serialized message for a request."""
    path, message = _build_request_message(request)
    return path, message.SerializeToString()


def _build_request_message(request: Request) -> tuple[str, Any]:
    if isinstance(request, Put):
        put = pb.PutRequest(key=request.key, value=request.value, lease=request.lease)
        put.prev_kv = request.prev
        return PUT, put
    if isinstance(request, Get):
        get = pb.RangeRequest(key=request.key, range_end=request.end, limit=request.limit)
        get.revision, get.serializable = request.revision, request.serializable
        return RANGE, get
    if isinstance(request, Delete):
        delete = pb.DeleteRangeRequest(key=request.key, range_end=request.end)
        delete.prev_kv = request.prev
        return DELETE, delete
    if isinstance(request, Revoke):
        return REVOKE, pb.LeaseRevokeRequest(ID=request.lease)
    txn = pb.TxnRequest(
        compare=map(_build_compare, request.compares),
        success=map(_build_request_op, request.success),
        failure=map(_build_request_op, request.failure),
    )
    return TXN, txn


def _build_compare(compare: Compare) -> pb.Compare:
    target, field = _COMPARE_TARGETS[compare.target]
    message = pb.Compare(
        key=compare.key,
        range_end=compare.end,
        target=target,
        result=_COMPARE_OPERATORS[compare.relation],
    )
    setattr(message, field, compare.operand)
    return message


def _build_request_op(request: Request) -> pb.RequestOp:
    path, message = _build_request_message(request)
    names = {PUT: "request_put", RANGE: "request_range", DELETE: "request_delete_range"}
    names[TXN] = "request_txn"
    return pb.RequestOp(**{names[path]: message})


def decode_response(request: Request, message: bytes) -> Result:
    """Parse the serialized response to a request."""
    if isinstance(request, Put):
        return _convert_put_response(pb.PutResponse.FromString(message))
    if isinstance(request, Get):
        return _convert_range_response(pb.RangeResponse.FromString(message))
    if isinstance(request, Delete):
        return _convert_delete_response(pb.DeleteRangeResponse.FromString(message))
    if isinstance(request, Revoke):
        return RevokeResult(pb.LeaseRevokeResponse.FromString(message).header.revision)
    return _convert_txn_response(pb.TxnResponse.FromString(message))


def _convert_put_response(response: Any) -> PutResult:
    prev = convert_key_value(response.prev_kv) if response.HasField("prev_kv") else None
    return PutResult(response.header.revision, prev)


def _convert_range_response(response: Any) -> GetResult:
    return GetResult(
        response.header.revision, tuple(map(convert_key_value, response.kvs)), response.count
    )


def _convert_delete_response(response: Any) -> DeleteResult:
    prev = tuple(map(convert_key_value, response.prev_kvs))
    return DeleteResult(response.header.revision, response.deleted, prev)


def _convert_txn_response(response: Any) -> TxnResult:
    results = tuple(map(_convert_response_op, response.responses))
    return TxnResult(response.header.revision, response.succeeded, results)


def _convert_response_op(response: Any) -> Result:
    kind = response.WhichOneof("response")
    decoders: dict[str, Callable[[Any], Result]] = {
        "response_put": _convert_put_response,
        "response_range": _convert_range_response,
        "response_delete_range": _convert_delete_response,
        "response_txn": _convert_txn_response,
    }
    return decoders[kind](getattr(response, kind))


def convert_key_value(kv: Any) -> KeyValue:
    """Convert a protobuf KeyValue to its history representation."""
    return KeyValue(kv.key, kv.value, kv.create_revision, kv.mod_revision, kv.version, kv.lease)


def convert_watch_event(message: Any) -> Event:
    """Convert a protobuf watch event to its history representation."""
    prev = convert_key_value(message.prev_kv) if message.HasField("prev_kv") else None
    if message.type == mvccpb.Event.DELETE:
        return Event("delete", KeyValue(message.kv.key, b"", mod=message.kv.mod_revision), prev)
    return Event("put", convert_key_value(message.kv), prev)
