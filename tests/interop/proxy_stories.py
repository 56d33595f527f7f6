"""Requests for every service of the gRPC proxy, and the reasons why etcd's proxy answers some of
them differently than a member.

Each story leaves the cluster as it found it, so it can be repeated on the same cluster.
"""

from __future__ import annotations

import hashlib
import queue
import time
from enum import Enum
from typing import Any

import grpc
from google.protobuf.json_format import MessageToDict

from kvorum.common.pb import etcdserverpb as pb
from kvorum.member.api.methods import METHODS
from tests.harness.rpc import CALL_SECONDS, WATCH_PATH, Client, Reply
from tests.harness.wait import wait_for


class Flaw(Enum):
    """What etcd's proxy gets wrong. Kvorum's proxy answers like the member instead."""

    CODE = "it turns the status codes of KV errors and some lease errors into Unknown"
    STALE = "its cache does not notice writes that take another way"
    RANGE_STREAM = "it does not implement RangeStream"
    PROMOTE = "it does not implement MemberPromote"
    HEADER = "it confirms a merged watch with a made-up header"
    REASON = "it refuses a watch without a reason, or in other words than the member"
    WATCH_ID = "it ignores the watch ID that the client chose"
    PROGRESS = "it ignores progress requests"
    LOCKS = "it keeps locks and elections outside of the namespace"
    SHARED_CACHE = "it serves cached keys to clients that may not read them"
    STREAM_TOKEN = "it does not pass on the token for Observe and LeaseKeepAlive"
    EXPIRED = "it answers the renewal of an unknown lease with a TTL of -1 instead of 0"
    EMPTY_KEY = "in a namespace, it accepts empty keys in transactions"


RPCS = {rpc.name: rpc for rpc in METHODS.values() if not rpc.service.startswith(("grpc", "insi"))}
EVERYTHING = {"key": b"\0", "range_end": b"\0"}
_REVISIONS = {
    "revision",
    "create_revision",
    "mod_revision",
    "compact_revision",
    "hash_revision",
    "rev",
}
_VARYING = {"token", "authRevision", "hash"}
_VARYING |= {"raftIndex", "raftAppliedIndex", "dbSize", "dbSizeInUse"}


class Way:
    """A connection to the cluster that records all answers, with revisions counted from its start.

    ``direct`` is connected to the member itself, which sees the keys with the ``prefix``.
    """

    def __init__(self, client: Client, direct: Client, prefix: bytes, *, flawed: bool) -> None:
        self.client, self.direct, self.prefix, self.flawed = client, direct, prefix, flawed
        self.answers: dict[str, Any] = {}
        self.flaws: dict[str, Flaw] = {}
        self.metadata: list[tuple[str, str]] = []
        self.start = self.behind("Put", key=b"start").header.revision
        self.behind("DeleteRange", **EVERYTHING)

    def behind(self, method: str, /, **fields: Any) -> Any:
        """Make a call behind the proxy's back."""
        rpc = RPCS[method]
        reply = self.direct.raw(rpc.path, _encode(method, fields), metadata=self.metadata)
        assert reply.ok, reply
        return rpc.response.FromString(reply.body)

    def ask(self, method: str, flaw: Flaw | None = None, /, **fields: Any) -> Any:
        """Record and return the first response to a request."""
        path, request = RPCS[method].path, _encode(method, fields)
        reply = self.client.exchange(path, request, metadata=self.metadata)
        return self.record(method, reply, flaw)

    def record(self, method: str, reply: Reply, flaw: Flaw | None) -> Any:
        response = RPCS[method].response.FromString(reply.body)
        if method == "LeaseTimeToLive" and response.TTL > 0:
            response.TTL = response.grantedTTL
        fields = self._comparable(MessageToDict(response, preserving_proto_field_name=True))
        self.note(method, fields if reply.ok else (reply.code, reply.details), flaw)
        return response

    def next_of(self, replies: queue.SimpleQueue[Reply], flaw: Flaw | None) -> Reply:
        """Return the next reply on a stream, but do not wait long if none is expected."""
        is_silent = self.flawed and flaw in (Flaw.PROGRESS, Flaw.STREAM_TOKEN)
        try:
            return replies.get(timeout=0.3 if is_silent else CALL_SECONDS)
        except queue.Empty:
            return Reply(b"", "no response")

    def note(self, what: str, answer: Any, flaw: Flaw | None = None) -> None:
        label = f"{len(self.answers) + 1}. {what}"
        self.answers[label] = answer
        if flaw is not None:
            self.flaws[label] = flaw

    def _comparable(self, value: Any, name: str = "") -> Any:
        if isinstance(value, dict):
            return {key: self._comparable(inner, key) for key, inner in value.items()}
        if isinstance(value, list):
            return [self._comparable(inner) for inner in value]
        if name in _REVISIONS:
            return int(value) - self.start
        return "varies" if name in _VARYING else value

    def log_in(self, name: str) -> None:
        self.metadata = []
        self.metadata = [("token", self.ask("Authenticate", name=name, password="secret").token)]


def _encode(method: str, fields: dict[str, Any]) -> bytes:
    return RPCS[method].request(**fields).SerializeToString()


class Watching:
    """A watch stream whose responses are recorded one by one."""

    def __init__(self, way: Way) -> None:
        self._way = way
        self._replies: queue.SimpleQueue[Reply] = queue.SimpleQueue()
        self._stream = way.client.stream(WATCH_PATH, metadata=way.metadata)
        self._stream.start(lambda body: self._replies.put(Reply(body)), self._replies.put)

    def __enter__(self) -> Watching:
        return self

    def __exit__(self, *_: object) -> None:
        self._stream.close()

    def create(self, flaw: Flaw | None = None, /, **fields: Any) -> Any:
        return self.ask(flaw, create_request=fields)

    def ask(self, flaw: Flaw | None = None, /, **fields: Any) -> Any:
        self._stream.send(pb.WatchRequest(**fields).SerializeToString())
        return self.receive(flaw)

    def receive(self, flaw: Flaw | None = None) -> Any:
        reply = self._way.next_of(self._replies, flaw)
        return self._way.record("Watch", without_last_header(reply), flaw)


def without_last_header(reply: Reply) -> Reply:
    """Remove the header from a response that ends or refuses a watch. Neither proxy asks the
    cluster for a current one, because no client continues from there."""
    response = pb.WatchResponse.FromString(reply.body)
    if response.canceled:
        response.ClearField("header")
    return reply._replace(body=response.SerializeToString())


def keys(way: Way) -> None:
    first = way.ask("Put", key=b"a", value=b"1").header.revision
    way.ask("Put", key=b"a", value=b"2", prev_kv=True)
    way.ask("Put", key=b"\xff", value=b"3")
    way.ask("Range", **EVERYTHING)
    way.ask("Range", key=b"a", revision=first)
    way.ask("Range", **EVERYTHING, limit=1, sort_order="DESCEND", keys_only=True)
    way.ask("RangeStream", Flaw.RANGE_STREAM, **EVERYTHING)
    inner = {"success": [{"request_delete_range": {"key": b"\xff", "prev_kv": True}}]}
    both = [{"request_range": EVERYTHING}, {"request_txn": inner}]
    way.ask("Txn", compare=[{"key": b"a", "target": "VALUE", "value": b"2"}], success=both)
    way.ask("Txn", compare=[{**EVERYTHING, "version": 7}], failure=both)
    # After a successful compaction through etcd's proxy, its cache would be off for other stories.
    way.behind("Compact", revision=first + 1)
    way.ask("Compact", Flaw.CODE, revision=first)
    way.ask("Range", Flaw.CODE, key=b"a", revision=first)
    way.ask("Range", Flaw.CODE, key=b"a", revision=1 << 40)
    way.ask("Put", Flaw.CODE, key=b"")
    way.ask("Put", Flaw.CODE, key=b"a", lease=404)
    way.ask("Txn", Flaw.CODE, success=[{"request_put": {"key": b"a"}}] * 2)
    way.ask("DeleteRange", **EVERYTHING, prev_kv=True)
    way.ask("Txn", Flaw.EMPTY_KEY if way.prefix else Flaw.CODE, success=[{"request_put": {}}])


def cache(way: Way) -> None:
    for value in (b"1", b"2"):
        way.ask("Put", key=b"cached", value=value)
        way.ask("Range", key=b"cached", serializable=True)
        way.ask("Range", key=b"cached", serializable=True)
    way.ask("Range", key=b"elsewhere")
    way.behind("Put", key=way.prefix + b"elsewhere")
    way.ask("Range", Flaw.STALE, key=b"elsewhere", serializable=True)
    way.ask("LeaseGrant", ID=1, TTL=600)
    way.ask("Put", key=b"leased", lease=1)
    way.ask("Range", key=b"leased", serializable=True)
    way.ask("LeaseRevoke", ID=1)
    way.ask("Range", Flaw.STALE, key=b"leased", serializable=True)


def leases(way: Way) -> None:
    way.ask("LeaseGrant", ID=1, TTL=600)
    way.ask("LeaseGrant", ID=1, TTL=600)
    way.ask("LeaseGrant", ID=2, TTL=1 << 60)
    way.ask("Put", key=b"leased", lease=1)
    way.behind("Put", key=b"of another tenant", lease=1 if way.prefix else 0)
    way.ask("LeaseTimeToLive", ID=1, keys=True)
    way.ask("LeaseLeases")
    _renew(way)
    way.ask("LeaseRevoke", ID=1)
    way.ask("LeaseRevoke", Flaw.CODE, ID=1)
    way.ask("LeaseTimeToLive", ID=1)
    _renew(way, Flaw.EXPIRED)


def _renew(way: Way, flaw: Flaw | None = None) -> None:
    """Renew lease 1. Unlike `Way.ask`, keep the stream open until the response has arrived."""
    reply = _renewal(way, flaw)
    # etcd's proxy counts a request only after it has started the renewal, and drops a response
    # that arrives in between.
    if way.flawed and flaw is None and reply.code == "no response":
        time.sleep(1)  # otherwise, it would merge the new stream with the one that is closing
        reply = _renewal(way, flaw)
    way.record("LeaseKeepAlive", reply, flaw)


def _renewal(way: Way, flaw: Flaw | None) -> Reply:
    method, fields = "LeaseKeepAlive", {"ID": 1}
    replies: queue.SimpleQueue[Reply] = queue.SimpleQueue()
    stream = way.client.stream(RPCS[method].path, metadata=way.metadata)
    stream.start(lambda body: replies.put(Reply(body)), replies.put).send(_encode(method, fields))
    reply = way.next_of(replies, flaw)
    stream.close()
    return reply


def watches(way: Way) -> None:
    with Watching(way) as stream:
        stream.create(key=b"w", range_end=b"x", prev_kv=True)
        first = way.ask("Put", key=b"w", value=b"1").header.revision
        stream.receive()
        way.ask("DeleteRange", key=b"w")
        stream.receive()
        with Watching(way) as second:
            second.create(Flaw.HEADER, key=b"w", range_end=b"x", start_revision=first + 2)
        way.ask("Put", key=b"other")
        stream.ask(Flaw.PROGRESS, progress_request={})
        stream.ask(cancel_request={"watch_id": 0})
        stream.create(key=b"w", start_revision=first, filters=["NOPUT"])
        stream.receive()
        stream.create(Flaw.WATCH_ID, key=b"chosen", watch_id=7)
        stream.create(Flaw.WATCH_ID, key=b"again", watch_id=7)
        stream.create(Flaw.REASON, key=b"b", range_end=b"a")
        stream.create(key=b"a", start_revision=-1)
    way.behind("Compact", revision=first + 1)
    with Watching(way) as stream:
        stream.create(key=b"compacted", start_revision=first)
        stream.receive()
        stream.ask(cancel_request={"watch_id": 0})


def locks(way: Way) -> None:
    outside = Flaw.LOCKS if way.prefix else None
    way.ask("LeaseGrant", ID=1, TTL=600)
    lock = way.ask("Lock", name=b"lock", lease=1)
    way.ask("Range", outside, **EVERYTHING)
    way.ask("Unlock", key=lock.key)
    way.ask("Lock", name=b"lock", lease=404)
    way.ask("Leader", name=b"election")
    leader = way.ask("Campaign", name=b"election", lease=1, value=b"1").leader
    way.ask("Proclaim", leader=leader, value=b"2")
    way.ask("Leader", name=b"election")
    way.ask("Observe", name=b"election")
    way.ask("Range", outside, **EVERYTHING)
    way.ask("Resign", leader=leader)
    way.ask("Proclaim", leader=leader)
    way.ask("Resign")
    way.ask("LeaseRevoke", ID=1)


def cluster(way: Way) -> None:
    [member] = way.ask("MemberList").members
    way.ask("MemberUpdate", ID=member.ID, peerURLs=member.peerURLs)
    way.ask("MemberUpdate", ID=404, peerURLs=["http://127.0.0.1:1"])
    way.ask("MemberAdd", peerURLs=["not a URL"])
    way.ask("MemberRemove", ID=404)
    way.ask("MemberPromote", Flaw.PROMOTE, ID=member.ID)


def maintenance(way: Way) -> None:
    # etcd may set its storage version only 4 s after its start, which would change the status.
    wait_for(lambda: way.behind("Status").storageVersion == "3.7.0", "storage version")
    member = way.ask("Status").header.member_id
    way.behind("Compact", revision=way.start, physical=True)
    way.ask("Hash")
    way.ask("HashKV")
    way.ask("HashKV", revision=1 << 40)
    way.ask("Alarm", action="ACTIVATE", memberID=member, alarm="NOSPACE")
    way.ask("Put", Flaw.CODE, key=b"a")
    way.ask("Alarm", action="DEACTIVATE", memberID=member, alarm="NOSPACE")
    way.ask("Defragment")
    way.ask("MoveLeader", targetID=member)
    way.ask("MoveLeader", targetID=404)
    way.ask("Downgrade", action="VALIDATE", version="3.0")
    _snapshot(way)


def _snapshot(way: Way) -> None:
    try:
        parts = way.client.collect(RPCS["Snapshot"].path, b"", metadata=way.metadata)
    except grpc.RpcError as error:
        way.note("Snapshot", (error.code().name, error.details()))
        return
    data = b"".join(pb.SnapshotResponse.FromString(part).blob for part in parts)
    way.note("Snapshot", hashlib.sha256(data[:-32]).digest() == data[-32:])


def users(way: Way) -> None:
    way.ask("AuthEnable")
    for name in ("root", "reader"):
        way.ask("UserAdd", name=name, password="old")
        way.ask("UserChangePassword", name=name, password="secret")
        way.ask("RoleAdd", name=name)
        way.ask("UserGrantRole", user=name, role=name)
    for key in (b"open", b"tenant/open"):  # permissions are not relative to the namespace
        way.ask("RoleGrantPermission", name="reader", perm={"key": key})
    way.ask("AuthEnable")
    way.ask("Authenticate", name="root", password="wrong")
    way.log_in("root")
    _as_root(way)
    way.log_in("reader")
    way.ask("Range", key=b"open")
    with Watching(way) as stream:
        stream.create(key=b"open")
    _without_permission(way)
    for metadata in ([], [("token", "forged.1")]):
        way.metadata = metadata
        _without_permission(way)
    way.log_in("root")
    way.ask("AuthDisable")
    way.metadata = []
    way.ask("RoleRevokePermission", role="reader", key=b"open")
    for name in ("root", "reader"):
        way.ask("UserRevokeRole", name=name, role=name)
        way.ask("RoleDelete", role=name)
        way.ask("UserDelete", name=name)


def _as_root(way: Way) -> None:
    for method in ("AuthStatus", "UserList", "RoleList"):
        way.ask(method)
    way.ask("UserGet", name="reader")
    way.ask("RoleGet", role="reader")
    way.ask("LeaseGrant", ID=1, TTL=600)
    way.ask("Campaign", name=b"election", lease=1)
    way.ask("LeaseRevoke", ID=1)
    way.ask("Put", key=b"secret", value=b"1")
    way.ask("Range", key=b"secret", serializable=True)
    _snapshot(way)


def _without_permission(way: Way) -> None:
    found = way.ask("Range", Flaw.SHARED_CACHE, key=b"secret", serializable=True)
    way.note("number of keys", len(found.kvs), Flaw.SHARED_CACHE)
    way.ask("Range", Flaw.CODE, key=b"secret")
    way.ask("Put", Flaw.CODE, key=b"open")
    way.ask("UserList")
    way.ask("Defragment")
    _snapshot(way)
    with Watching(way) as stream:
        stream.create(Flaw.REASON, key=b"secret")


def enable_authentication(way: Way) -> None:
    way.behind("UserAdd", name="root", password="secret")
    way.behind("UserGrantRole", user="root", role="root")
    way.behind("AuthEnable")


def streams_with_a_token(way: Way) -> None:
    enable_authentication(way)
    way.log_in("root")
    way.ask("LeaseGrant", ID=1, TTL=600)
    way.ask("Campaign", name=b"election", lease=1)
    way.ask("Observe", Flaw.STREAM_TOKEN, name=b"election")
    _renew(way, Flaw.STREAM_TOKEN)
    way.ask("LeaseRevoke", ID=1)
    way.behind("AuthDisable")
    way.metadata = []
    way.behind("UserDelete", name="root")


STORIES = [keys, cache, leases, watches, locks, cluster, maintenance, users, streams_with_a_token]
