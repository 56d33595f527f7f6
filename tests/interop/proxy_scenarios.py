"""Test scenarios for every service of the gRPC proxy.

This module also lists the known bugs that make etcd's proxy respond differently from a member. Each
scenario cleans up after itself, so it can be repeated on the same cluster.
"""

from __future__ import annotations

import hashlib
import queue
import time
from enum import Enum
from typing import Any

import grpc
from google.protobuf.json_format import MessageToDict

from harness.grpc_client import WATCH_PATH, GrpcClient, RpcResult
from harness.polling import HANG_SECONDS, wait_for
from kvorum._member.api.method_table import METHODS
from kvorum._wire.pb import etcdserverpb as pb


class EtcdProxyBug(Enum):
    """A known bug in etcd's proxy. Kvorum's proxy responds as a member would."""

    CODE = "it turns the status codes of KV errors and some lease errors into Unknown"
    STALE = "its cache does not notice writes that bypass the proxy"
    RANGE_STREAM = "it does not implement RangeStream"
    PROMOTE = "it does not implement MemberPromote"
    HEADER = "it confirms a merged watch with a synthetic header"
    REASON = "it rejects a watch with no reason, or with a different one from the member's"
    WATCH_ID = "it ignores the watch ID that the client chose"
    PROGRESS = "it ignores progress requests"
    LOCKS = "it keeps locks and elections outside of the namespace"
    SHARED_CACHE = "it serves cached keys to clients that may not read them"
    STREAM_TOKEN = "it does not forward the token for Observe and LeaseKeepAlive"
    EXPIRED = "it responds to the renewal of an unknown lease with a TTL of -1 instead of 0"
    EMPTY_KEY = "in a namespace, it accepts empty keys in transactions"


RPCS = {rpc.name: rpc for rpc in METHODS.values() if not rpc.service.startswith(("grpc", "insi"))}
ALL_KEYS = {"key": b"\0", "range_end": b"\0"}
_REVISION_FIELDS = {
    "revision",
    "create_revision",
    "mod_revision",
    "compact_revision",
    "hash_revision",
    "rev",
}
_NONDETERMINISTIC_FIELDS = {"token", "authRevision", "hash"}
_NONDETERMINISTIC_FIELDS |= {"raftIndex", "raftAppliedIndex", "dbSize", "dbSizeInUse"}


class ResponseRecordingClient:
    """A client that records every response. Revisions are recorded relative to `start_revision`.

    ``direct`` is a client that bypasses the proxy and connects to the member. On the member, the
    keys start with ``prefix``.
    """

    def __init__(
        self, client: GrpcClient, direct: GrpcClient, prefix: bytes, *, is_etcd_proxy: bool
    ) -> None:
        self.client, self.direct, self.prefix, self.is_etcd_proxy = (
            client,
            direct,
            prefix,
            is_etcd_proxy,
        )
        self.responses: dict[str, Any] = {}
        self.known_bugs: dict[str, EtcdProxyBug] = {}
        self.metadata: list[tuple[str, str]] = []
        self.start_revision = self.call_directly("Put", key=b"start").header.revision
        self.call_directly("DeleteRange", **ALL_KEYS)

    def call_directly(self, method: str, /, **fields: Any) -> Any:
        """Call the member directly, bypassing the proxy."""
        rpc = RPCS[method]
        reply = self.direct.call_raw(
            rpc.path, _encode_request(method, fields), metadata=self.metadata
        )
        assert reply.ok, reply
        return rpc.response.FromString(reply.body)

    def call(self, method: str, bug: EtcdProxyBug | None = None, /, **fields: Any) -> Any:
        """Record and return the first response to a request."""
        path, request = RPCS[method].path, _encode_request(method, fields)
        reply = self.client.get_first_stream_response(path, request, metadata=self.metadata)
        return self.record_reply(method, reply, bug)

    def record_reply(self, method: str, reply: RpcResult, bug: EtcdProxyBug | None) -> Any:
        response = RPCS[method].response.FromString(reply.body)
        if method == "LeaseTimeToLive" and response.TTL > 0:
            response.TTL = response.grantedTTL
        fields = self._normalize(MessageToDict(response, preserving_proto_field_name=True))
        self.record_result(method, fields if reply.ok else (reply.code, reply.details), bug)
        return response

    def wait_for_reply(
        self, replies: queue.SimpleQueue[RpcResult], bug: EtcdProxyBug | None
    ) -> RpcResult:
        """Return the next reply on a stream, but do not wait long if none is expected."""
        is_silent = self.is_etcd_proxy and bug in (EtcdProxyBug.PROGRESS, EtcdProxyBug.STREAM_TOKEN)
        try:
            return replies.get(timeout=0.3 if is_silent else HANG_SECONDS)
        except queue.Empty:
            return RpcResult(b"", "no response")

    def record_result(self, name: str, result: Any, bug: EtcdProxyBug | None = None) -> None:
        label = f"{len(self.responses) + 1}. {name}"
        self.responses[label] = result
        if bug is not None:
            self.known_bugs[label] = bug

    def _normalize(self, value: Any, name: str = "") -> Any:
        if isinstance(value, dict):
            return {key: self._normalize(inner, key) for key, inner in value.items()}
        if isinstance(value, list):
            return [self._normalize(inner) for inner in value]
        if name in _REVISION_FIELDS:
            return int(value) - self.start_revision
        return "varies" if name in _NONDETERMINISTIC_FIELDS else value

    def log_in(self, name: str) -> None:
        self.metadata = []
        self.metadata = [("token", self.call("Authenticate", name=name, password="secret").token)]


def _encode_request(method: str, fields: dict[str, Any]) -> bytes:
    return RPCS[method].request(**fields).SerializeToString()


class RecordingWatchStream:
    """A watch stream whose responses are recorded one by one."""

    def __init__(self, recorder: ResponseRecordingClient) -> None:
        self._recorder = recorder
        self._replies: queue.SimpleQueue[RpcResult] = queue.SimpleQueue()
        self._stream = recorder.client.open_stream(WATCH_PATH, metadata=recorder.metadata)
        self._stream.start(lambda body: self._replies.put(RpcResult(body)), self._replies.put)

    def __enter__(self) -> RecordingWatchStream:
        return self

    def __exit__(self, *_: object) -> None:
        self._stream.close()

    def create(self, bug: EtcdProxyBug | None = None, /, **fields: Any) -> Any:
        return self.send_request(bug, create_request=fields)

    def send_request(self, bug: EtcdProxyBug | None = None, /, **fields: Any) -> Any:
        self._stream.send(pb.WatchRequest(**fields).SerializeToString())
        return self.receive(bug)

    def receive(self, bug: EtcdProxyBug | None = None) -> Any:
        reply = self._recorder.wait_for_reply(self._replies, bug)
        return self._recorder.record_reply("Watch", strip_cancel_header(reply), bug)


def strip_cancel_header(reply: RpcResult) -> RpcResult:
    """Remove the header from a response that cancels or rejects a watch.

    Neither proxy puts an up-to-date header in such a response, because clients never use its
    revision to resume a watch.
    """
    response = pb.WatchResponse.FromString(reply.body)
    if response.canceled:
        response.ClearField("header")
    return reply._replace(body=response.SerializeToString())


def exercise_kv(recorder: ResponseRecordingClient) -> None:
    first_revision = recorder.call("Put", key=b"a", value=b"1").header.revision
    recorder.call("Put", key=b"a", value=b"2", prev_kv=True)
    recorder.call("Put", key=b"\xff", value=b"3")
    recorder.call("Range", **ALL_KEYS)
    recorder.call("Range", key=b"a", revision=first_revision)
    recorder.call("Range", **ALL_KEYS, limit=1, sort_order="DESCEND", keys_only=True)
    recorder.call("RangeStream", EtcdProxyBug.RANGE_STREAM, **ALL_KEYS)
    inner = {"success": [{"request_delete_range": {"key": b"\xff", "prev_kv": True}}]}
    ops = [{"request_range": ALL_KEYS}, {"request_txn": inner}]
    recorder.call("Txn", compare=[{"key": b"a", "target": "VALUE", "value": b"2"}], success=ops)
    recorder.call("Txn", compare=[{**ALL_KEYS, "version": 7}], failure=ops)
    # Compacting through etcd's proxy would disable its cache for the other scenarios.
    recorder.call_directly("Compact", revision=first_revision + 1)
    recorder.call("Compact", EtcdProxyBug.CODE, revision=first_revision)
    recorder.call("Range", EtcdProxyBug.CODE, key=b"a", revision=first_revision)
    recorder.call("Range", EtcdProxyBug.CODE, key=b"a", revision=1 << 40)
    recorder.call("Put", EtcdProxyBug.CODE, key=b"")
    recorder.call("Put", EtcdProxyBug.CODE, key=b"a", lease=404)
    recorder.call("Txn", EtcdProxyBug.CODE, success=[{"request_put": {"key": b"a"}}] * 2)
    recorder.call("DeleteRange", **ALL_KEYS, prev_kv=True)
    recorder.call(
        "Txn",
        EtcdProxyBug.EMPTY_KEY if recorder.prefix else EtcdProxyBug.CODE,
        success=[{"request_put": {}}],
    )


def exercise_cache(recorder: ResponseRecordingClient) -> None:
    for value in (b"1", b"2"):
        recorder.call("Put", key=b"cached", value=value)
        recorder.call("Range", key=b"cached", serializable=True)
        recorder.call("Range", key=b"cached", serializable=True)
    recorder.call("Range", key=b"elsewhere")
    recorder.call_directly("Put", key=recorder.prefix + b"elsewhere")
    recorder.call("Range", EtcdProxyBug.STALE, key=b"elsewhere", serializable=True)
    recorder.call("LeaseGrant", ID=1, TTL=600)
    recorder.call("Put", key=b"leased", lease=1)
    recorder.call("Range", key=b"leased", serializable=True)
    recorder.call("LeaseRevoke", ID=1)
    recorder.call("Range", EtcdProxyBug.STALE, key=b"leased", serializable=True)


def exercise_leases(recorder: ResponseRecordingClient) -> None:
    recorder.call("LeaseGrant", ID=1, TTL=600)
    recorder.call("LeaseGrant", ID=1, TTL=600)
    recorder.call("LeaseGrant", ID=2, TTL=1 << 60)
    recorder.call("Put", key=b"leased", lease=1)
    recorder.call_directly("Put", key=b"of another tenant", lease=1 if recorder.prefix else 0)
    recorder.call("LeaseTimeToLive", ID=1, keys=True)
    recorder.call("LeaseLeases")
    _renew_lease(recorder)
    recorder.call("LeaseRevoke", ID=1)
    recorder.call("LeaseRevoke", EtcdProxyBug.CODE, ID=1)
    recorder.call("LeaseTimeToLive", ID=1)
    _renew_lease(recorder, EtcdProxyBug.EXPIRED)


def _renew_lease(recorder: ResponseRecordingClient, bug: EtcdProxyBug | None = None) -> None:
    """Renew lease 1. Unlike `ResponseRecordingClient.call`, this function keeps the stream open
    until the response arrives."""
    reply = _send_keepalive(recorder, bug)
    # etcd's proxy starts the renewal before it registers the request as pending. If the member
    # responds between those two steps, the proxy drops the response, so retry once.
    if recorder.is_etcd_proxy and bug is None and reply.code == "no response":
        # Without this delay, the proxy would merge the new stream with the one that is still
        # closing.
        time.sleep(1)
        reply = _send_keepalive(recorder, bug)
    recorder.record_reply("LeaseKeepAlive", reply, bug)


def _send_keepalive(recorder: ResponseRecordingClient, bug: EtcdProxyBug | None) -> RpcResult:
    method, fields = "LeaseKeepAlive", {"ID": 1}
    replies: queue.SimpleQueue[RpcResult] = queue.SimpleQueue()
    stream = recorder.client.open_stream(RPCS[method].path, metadata=recorder.metadata)
    stream.start(lambda body: replies.put(RpcResult(body)), replies.put).send(
        _encode_request(method, fields)
    )
    reply = recorder.wait_for_reply(replies, bug)
    stream.close()
    return reply


def exercise_watches(recorder: ResponseRecordingClient) -> None:
    with RecordingWatchStream(recorder) as stream:
        stream.create(key=b"w", range_end=b"x", prev_kv=True)
        first_revision = recorder.call("Put", key=b"w", value=b"1").header.revision
        stream.receive()
        recorder.call("DeleteRange", key=b"w")
        stream.receive()
        with RecordingWatchStream(recorder) as second:
            second.create(
                EtcdProxyBug.HEADER, key=b"w", range_end=b"x", start_revision=first_revision + 2
            )
        recorder.call("Put", key=b"other")
        stream.send_request(EtcdProxyBug.PROGRESS, progress_request={})
        stream.send_request(cancel_request={"watch_id": 0})
        stream.create(key=b"w", start_revision=first_revision, filters=["NOPUT"])
        stream.receive()
        stream.create(EtcdProxyBug.WATCH_ID, key=b"chosen", watch_id=7)
        stream.create(EtcdProxyBug.WATCH_ID, key=b"again", watch_id=7)
        stream.create(EtcdProxyBug.REASON, key=b"b", range_end=b"a")
        stream.create(key=b"a", start_revision=-1)
    recorder.call_directly("Compact", revision=first_revision + 1)
    with RecordingWatchStream(recorder) as stream:
        stream.create(key=b"compacted", start_revision=first_revision)
        stream.receive()
        stream.send_request(cancel_request={"watch_id": 0})


def exercise_locks(recorder: ResponseRecordingClient) -> None:
    namespace_bug = EtcdProxyBug.LOCKS if recorder.prefix else None
    recorder.call("LeaseGrant", ID=1, TTL=600)
    lock = recorder.call("Lock", name=b"lock", lease=1)
    recorder.call("Range", namespace_bug, **ALL_KEYS)
    recorder.call("Unlock", key=lock.key)
    recorder.call("Lock", name=b"lock", lease=404)
    recorder.call("Leader", name=b"election")
    leader = recorder.call("Campaign", name=b"election", lease=1, value=b"1").leader
    recorder.call("Proclaim", leader=leader, value=b"2")
    recorder.call("Leader", name=b"election")
    recorder.call("Observe", name=b"election")
    recorder.call("Range", namespace_bug, **ALL_KEYS)
    recorder.call("Resign", leader=leader)
    recorder.call("Proclaim", leader=leader)
    recorder.call("Resign")
    recorder.call("LeaseRevoke", ID=1)


def exercise_membership(recorder: ResponseRecordingClient) -> None:
    [member] = recorder.call("MemberList").members
    recorder.call("MemberUpdate", ID=member.ID, peerURLs=member.peerURLs)
    recorder.call("MemberUpdate", ID=404, peerURLs=["http://127.0.0.1:1"])
    recorder.call("MemberAdd", peerURLs=["not a URL"])
    recorder.call("MemberRemove", ID=404)
    recorder.call("MemberPromote", EtcdProxyBug.PROMOTE, ID=member.ID)


def exercise_maintenance(recorder: ResponseRecordingClient) -> None:
    # etcd can take 4 s after startup to set its storage version. Wait for that, so that the status
    # does not change during the scenario.
    wait_for(lambda: recorder.call_directly("Status").storageVersion == "3.7.0", "storage version")
    member = recorder.call("Status").header.member_id
    recorder.call_directly("Compact", revision=recorder.start_revision, physical=True)
    recorder.call("Hash")
    recorder.call("HashKV")
    recorder.call("HashKV", revision=1 << 40)
    recorder.call("Alarm", action="ACTIVATE", memberID=member, alarm="NOSPACE")
    recorder.call("Put", EtcdProxyBug.CODE, key=b"a")
    recorder.call("Alarm", action="DEACTIVATE", memberID=member, alarm="NOSPACE")
    recorder.call("Defragment")
    recorder.call("MoveLeader", targetID=member)
    recorder.call("MoveLeader", targetID=404)
    recorder.call("Downgrade", action="VALIDATE", version="3.0")
    _record_snapshot(recorder)


def _record_snapshot(recorder: ResponseRecordingClient) -> None:
    try:
        chunks = recorder.client.collect_stream(
            RPCS["Snapshot"].path, b"", metadata=recorder.metadata
        )
    except grpc.RpcError as error:
        recorder.record_result("Snapshot", (error.code().name, error.details()))
        return
    data = b"".join(pb.SnapshotResponse.FromString(chunk).blob for chunk in chunks)
    recorder.record_result("Snapshot", hashlib.sha256(data[:-32]).digest() == data[-32:])


def exercise_auth(recorder: ResponseRecordingClient) -> None:
    recorder.call("AuthEnable")
    for name in ("root", "reader"):
        recorder.call("UserAdd", name=name, password="old")
        recorder.call("UserChangePassword", name=name, password="secret")
        recorder.call("RoleAdd", name=name)
        recorder.call("UserGrantRole", user=name, role=name)
    for key in (b"open", b"tenant/open"):  # permissions are not relative to the namespace
        recorder.call("RoleGrantPermission", name="reader", perm={"key": key})
    recorder.call("AuthEnable")
    recorder.call("Authenticate", name="root", password="wrong")
    recorder.log_in("root")
    _send_root_requests(recorder)
    recorder.log_in("reader")
    recorder.call("Range", key=b"open")
    with RecordingWatchStream(recorder) as stream:
        stream.create(key=b"open")
    _send_unauthorized_requests(recorder)
    for metadata in ([], [("token", "forged.1")]):
        recorder.metadata = metadata
        _send_unauthorized_requests(recorder)
    recorder.log_in("root")
    recorder.call("AuthDisable")
    recorder.metadata = []
    recorder.call("RoleRevokePermission", role="reader", key=b"open")
    for name in ("root", "reader"):
        recorder.call("UserRevokeRole", name=name, role=name)
        recorder.call("RoleDelete", role=name)
        recorder.call("UserDelete", name=name)


def _send_root_requests(recorder: ResponseRecordingClient) -> None:
    for method in ("AuthStatus", "UserList", "RoleList"):
        recorder.call(method)
    recorder.call("UserGet", name="reader")
    recorder.call("RoleGet", role="reader")
    recorder.call("LeaseGrant", ID=1, TTL=600)
    recorder.call("Campaign", name=b"election", lease=1)
    recorder.call("LeaseRevoke", ID=1)
    recorder.call("Put", key=b"secret", value=b"1")
    recorder.call("Range", key=b"secret", serializable=True)
    _record_snapshot(recorder)


def _send_unauthorized_requests(recorder: ResponseRecordingClient) -> None:
    response = recorder.call("Range", EtcdProxyBug.SHARED_CACHE, key=b"secret", serializable=True)
    recorder.record_result("number of keys", len(response.kvs), EtcdProxyBug.SHARED_CACHE)
    recorder.call("Range", EtcdProxyBug.CODE, key=b"secret")
    recorder.call("Put", EtcdProxyBug.CODE, key=b"open")
    recorder.call("UserList")
    recorder.call("Defragment")
    _record_snapshot(recorder)
    with RecordingWatchStream(recorder) as stream:
        stream.create(EtcdProxyBug.REASON, key=b"secret")


def enable_authentication(recorder: ResponseRecordingClient) -> None:
    recorder.call_directly("UserAdd", name="root", password="secret")
    recorder.call_directly("UserGrantRole", user="root", role="root")
    recorder.call_directly("AuthEnable")


def exercise_authenticated_streams(recorder: ResponseRecordingClient) -> None:
    enable_authentication(recorder)
    recorder.log_in("root")
    recorder.call("LeaseGrant", ID=1, TTL=600)
    recorder.call("Campaign", name=b"election", lease=1)
    recorder.call("Observe", EtcdProxyBug.STREAM_TOKEN, name=b"election")
    _renew_lease(recorder, EtcdProxyBug.STREAM_TOKEN)
    recorder.call("LeaseRevoke", ID=1)
    recorder.call_directly("AuthDisable")
    recorder.metadata = []
    recorder.call_directly("UserDelete", name="root")


SCENARIOS = [
    exercise_kv,
    exercise_cache,
    exercise_leases,
    exercise_watches,
    exercise_locks,
    exercise_membership,
    exercise_maintenance,
    exercise_auth,
    exercise_authenticated_streams,
]
