"""A client whose method names, arguments and return values match python-etcd3's."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from time import monotonic
from typing import IO, TYPE_CHECKING, Any, Final, Self, TypeAlias, TypeVar

from etcd3 import transactions
from etcd3._connection_settings import (
    CertificateFiles,
    Endpoint,
    GrpcOptions,
    build_client_settings,
)
from etcd3._error_translation import translate_errors
from etcd3.events import Event
from etcd3.exceptions import WatchTimedOut
from etcd3.leases import Lease
from etcd3.locks import Lock
from etcd3.members import Member
from etcd3.transactions import BaseCompare, Create, Delete, Operation, Put, Txn, Value
from etcd3.utils import to_bytes
from etcd3.watch import WatchCallback, Watcher, WatchResponse
from kvorum._common.key_ranges import ALL_KEYS, prefix_range
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb import mvccpb
from kvorum.client import rpc_methods
from kvorum.client.blocking.admin import Cluster
from kvorum.client.blocking.transport import Transport
from kvorum.client.operations.kv import SessionWithOptions
from kvorum.client.results import StrOrBytes
from kvorum.client.rpc_methods import RpcMethod
from kvorum.client.session import SharedConnectionState
from kvorum.client.settings import DEFAULT_TIMEOUT_SECONDS, StrPath

if TYPE_CHECKING:
    from google.protobuf.message import Message

ResponseT = TypeVar("ResponseT")
CancelFunction: TypeAlias = Callable[[], None]

_MAINTENANCE_TIMEOUT_SECONDS: Final = 3600.0
"""The default timeout for calls that process the whole database. The client's ``timeout`` overrides
it."""
_HASH: Final = RpcMethod("/etcdserverpb.Maintenance/Hash", pb.HashResponse, True, local=True)
_LIST_ALARMS: Final = rpc_methods.ALARM._replace(retryable=True)
_GRANT_ONCE: Final = rpc_methods.LEASE_GRANT._replace(retryable=False)
"""A request to grant a lease with an explicit ID is not retried, because the retry would fail if
the first attempt had succeeded."""

_SORT_ORDERS: Final = {None: "NONE", "ascend": "ASCEND", "descend": "DESCEND"}
_SORT_TARGETS: Final = {None: "KEY"} | {
    name: name.upper() for name in ("key", "version", "create", "mod", "value")
}
_ALARM_TYPES: Final = {"none": pb.NONE, "no space": pb.NOSPACE}


class Transactions:
    """The conditions and operations for `MultiEndpointEtcd3Client.transaction`."""

    value = transactions.Value
    version = transactions.Version
    create = transactions.Create
    mod = transactions.Mod

    put = transactions.Put
    get = transactions.Get
    delete = transactions.Delete
    txn = transactions.Txn


class KVMetadata:
    """Everything about a key except its value."""

    def __init__(self, keyvalue: mvccpb.KeyValue, header: pb.ResponseHeader) -> None:
        self.key = keyvalue.key
        self.version = keyvalue.version
        self.lease_id = keyvalue.lease
        self.create_revision = keyvalue.create_revision
        self.mod_revision = keyvalue.mod_revision
        self.response_header = header


ValueWithMetadata: TypeAlias = tuple[bytes, KVMetadata]


@dataclass
class Status:
    """The status of one member. ``db_size`` is in bytes."""

    version: str
    db_size: int
    leader: Member | None
    raft_index: int
    raft_term: int


@dataclass
class Alarm:
    """An active alarm. ``alarm_type`` is a constant such as ``etcdrpc.NOSPACE``."""

    alarm_type: int
    member_id: int


class MultiEndpointEtcd3Client:
    """A thread-safe client that connects to several servers in the same cluster.

    The client always fails over, regardless of ``failover``, and also uses the addresses that the
    members advertise. ``timeout`` is the time limit in seconds for each call, including its
    retries. If it is None, the limit is 5 seconds. If ``user`` is given, the client logs in
    immediately. Otherwise, it connects when it is first used.
    """

    def __init__(
        self,
        endpoints: Iterable[Endpoint] | None = None,
        timeout: float | None = None,
        user: str | None = None,
        password: str | None = None,
        failover: bool = False,
    ) -> None:
        endpoint_list = list(endpoints or ())
        with translate_errors():
            self._session = SharedConnectionState(
                build_client_settings(
                    endpoint_list, user, password, timeout or DEFAULT_TIMEOUT_SECONDS
                )
            )
        self._view = SessionWithOptions(self._session)
        self._transport = Transport(self._session)
        self._only_endpoint = self._session.endpoint if len(endpoint_list) == 1 else None
        """The endpoint if exactly one was specified, and None otherwise. Calls that apply to a
        single member, such as `status`, are sent to this endpoint."""
        self.timeout = timeout
        self.uses_secure_channel = all(endpoint.secure for endpoint in endpoint_list)
        self.transactions = Transactions()
        self.watcher = Watcher(self._transport, self._view)
        if user is not None:
            try:
                self._send_request(rpc_methods.MEMBER_LIST, pb.MemberListRequest())
            except BaseException:
                self.close()
                raise

    @staticmethod
    def get_secure_creds(
        ca_cert: StrPath, cert_key: StrPath | None = None, cert_cert: StrPath | None = None
    ) -> CertificateFiles:
        """Return the ``creds`` for an `Endpoint`."""
        return CertificateFiles(ca_cert, cert_key, cert_cert)

    def close(self) -> None:
        """Stop all watches and close all connections. Leases and locks remain until they expire."""
        self.watcher.close()
        self._transport.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of {self._view}>"

    def _send_request(
        self,
        method: RpcMethod[ResponseT],
        request: Message,
        default_timeout: float = DEFAULT_TIMEOUT_SECONDS,
        **options: Any,
    ) -> ResponseT:
        """Send a request and return the response. ``default_timeout`` applies if the client has no
        timeout."""
        operation = self._session.call(method, request, self.timeout or default_timeout, **options)
        with translate_errors():
            return self._transport.run(operation)

    # --- reading --------------------------------------------------------------------------------

    def get_response(
        self, key: StrOrBytes, serializable: bool = False, **options: Any
    ) -> pb.RangeResponse:
        """Read one key and return etcd's response. This accepts the same options as
        `get_range_response`."""
        end = options.pop("range_end", None)
        return self.get_range_response(key, end, serializable=serializable, **options)

    def get_range_response(
        self,
        range_start: StrOrBytes,
        range_end: StrOrBytes | None,
        sort_order: str | None = None,
        sort_target: str | None = "key",
        *,
        limit: int | None = None,
        revision: int | None = None,
        serializable: bool = False,
        keys_only: bool = False,
        count_only: bool = False,
        min_mod_revision: int | None = None,
        max_mod_revision: int | None = None,
        min_create_revision: int | None = None,
        max_create_revision: int | None = None,
    ) -> pb.RangeResponse:
        """Read the keys from ``range_start`` up to, but not including, ``range_end``, and return
        etcd's response. A ``serializable`` read does not require a quorum, but may return stale
        data."""
        request = pb.RangeRequest(
            key=to_bytes(range_start),
            range_end=to_bytes(range_end or b""),
            sort_order=_lookup_choice("sort_order", sort_order, _SORT_ORDERS),
            sort_target=_lookup_choice("sort_target", sort_target, _SORT_TARGETS),
            limit=limit or 0,
            revision=revision or 0,
            serializable=serializable,
            keys_only=keys_only,
            count_only=count_only,
            min_mod_revision=min_mod_revision or 0,
            max_mod_revision=max_mod_revision or 0,
            min_create_revision=min_create_revision or 0,
            max_create_revision=max_create_revision or 0,
        )
        return self._send_request(rpc_methods.RANGE, request, leaderless=serializable)

    def get_prefix_response(self, key_prefix: StrOrBytes, **options: Any) -> pb.RangeResponse:
        """Read all keys that start with ``key_prefix``, and return etcd's response."""
        if options.keys() & {"key", "range_end"}:
            raise TypeError("Don't use key= or range_end=: the prefix already selects the keys")
        return self.get_range_response(*prefix_range(to_bytes(key_prefix)), **options)

    def get_all_response(
        self,
        sort_order: str | None = None,
        sort_target: str | None = "key",
        keys_only: bool = False,
        **options: Any,
    ) -> pb.RangeResponse:
        """Read all keys and return etcd's response."""
        return self.get_range_response(
            *ALL_KEYS, sort_order, sort_target, keys_only=keys_only, **options
        )

    def get(self, key: StrOrBytes, **options: Any) -> ValueWithMetadata | tuple[None, None]:
        """Return a key's value and metadata, or ``(None, None)`` if it does not exist."""
        return next(_iter_values_with_metadata(self.get_response(key, **options)), (None, None))

    def get_range(
        self, range_start: StrOrBytes, range_end: StrOrBytes, **options: Any
    ) -> Iterator[ValueWithMetadata]:
        """Return a (value, metadata) pair for each key in a range. ``range_end`` is exclusive."""
        return _iter_values_with_metadata(
            self.get_range_response(range_start, range_end, **options)
        )

    def get_prefix(self, key_prefix: StrOrBytes, **options: Any) -> Iterator[ValueWithMetadata]:
        """Return a (value, metadata) pair for each key that starts with ``key_prefix``."""
        return _iter_values_with_metadata(self.get_prefix_response(key_prefix, **options))

    def get_all(self, **options: Any) -> Iterator[ValueWithMetadata]:
        """Return a (value, metadata) pair for every key."""
        return _iter_values_with_metadata(self.get_all_response(**options))

    # --- writing --------------------------------------------------------------------------------

    def put(
        self,
        key: StrOrBytes,
        value: StrOrBytes,
        lease: Lease | int | None = None,
        prev_kv: bool = False,
    ) -> pb.PutResponse:
        """Write a key, and return etcd's response."""
        return self._send_request(rpc_methods.PUT, Put(key, value, lease, prev_kv).build_request())

    def put_if_not_exists(
        self, key: StrOrBytes, value: StrOrBytes, lease: Lease | int | None = None
    ) -> bool:
        """Create a key. Return False if it already exists."""
        return self.transaction([Create(key) == 0], [Put(key, value, lease)])[0]

    def replace(self, key: StrOrBytes, initial_value: StrOrBytes, new_value: StrOrBytes) -> bool:
        """Write a key only if its value is ``initial_value``. Return whether it was written."""
        return self.transaction([Value(key) == initial_value], [Put(key, new_value)])[0]

    def delete(
        self, key: StrOrBytes, prev_kv: bool = False, return_response: bool = False
    ) -> bool | pb.DeleteRangeResponse:
        """Delete a key, and return whether it existed. If ``return_response`` is set, return etcd's
        response instead."""
        response = self._send_request(
            rpc_methods.DELETE, Delete(key, prev_kv=prev_kv).build_request()
        )
        return response if return_response else response.deleted > 0

    def delete_prefix(self, prefix: StrOrBytes) -> pb.DeleteRangeResponse:
        """Delete all keys that start with ``prefix``, and return etcd's response. Raises ValueError
        if the prefix is empty. python-etcd3 also rejects an empty prefix."""
        if not prefix:
            raise ValueError("the prefix is empty, which would delete all keys")
        return self._send_request(
            rpc_methods.DELETE, Delete(*prefix_range(to_bytes(prefix))).build_request()
        )

    def transaction(
        self,
        compare: Iterable[BaseCompare],
        success: Iterable[Operation] | None = None,
        failure: Iterable[Operation] | None = None,
    ) -> tuple[bool, list[Any]]:
        """Atomically run the ``success`` operations if all conditions are true, or the ``failure``
        operations if they are not.

        Return whether the conditions were true, and a list with one result per operation. The
        result of a get is a list of values with their metadata. The result of any other operation
        is etcd's ``ResponseOp``.
        """
        response = self._send_request(
            rpc_methods.TXN, Txn(compare, success, failure).build_request()
        )
        return response.succeeded, [
            [(kv.value, KVMetadata(kv, response.header)) for kv in op.response_range.kvs]
            if op.HasField("response_range")
            else op
            for op in response.responses
        ]

    # --- watches --------------------------------------------------------------------------------

    def watch_response(
        self, key: StrOrBytes, **options: Any
    ) -> tuple[Iterator[WatchResponse], CancelFunction]:
        """Start a watch. Return an iterator over the responses, and a function that cancels the
        watch.

        The options are ``range_end``, ``start_revision``, ``progress_notify``, ``filters`` and
        ``prev_kv``. During an outage, the iterator blocks until the watch can resume. It raises
        RevisionCompactedError if the next events have been compacted.
        """
        _, watch = self.watcher.start(key, **options)
        return iter(watch), watch.cancel

    def watch(self, key: StrOrBytes, **options: Any) -> tuple[Iterator[Event], CancelFunction]:
        """Like `watch_response`, but iterate over individual events."""
        responses, cancel = self.watch_response(key, **options)
        return (event for response in responses for event in response.events), cancel

    def watch_once_response(
        self, key: StrOrBytes, timeout: float | None = None, **options: Any
    ) -> WatchResponse:
        """Watch a key and return the first response. Raises WatchTimedOut if no response arrives
        within ``timeout`` seconds."""
        deadline = None if timeout is None else monotonic() + timeout
        _, watch = self.watcher.start(key, deadline, **options)
        for response in watch:
            return response  # this discards the iterator, which closes the connection
        raise WatchTimedOut("the client was closed before an event arrived")

    def watch_once(self, key: StrOrBytes, timeout: float | None = None, **options: Any) -> Event:
        """Watch a key and return the first event. Raises WatchTimedOut if no event arrives within
        ``timeout`` seconds."""
        options["progress_notify"] = False
        return self.watch_once_response(key, timeout, **options).events[0]

    def add_watch_callback(self, key: StrOrBytes, callback: WatchCallback, **options: Any) -> int:
        """Start a watch, and return an ID that can be passed to `cancel_watch`. A background thread
        calls ``callback`` with each response. If the watch fails, the callback receives the
        exception instead."""
        return self.watcher.add_callback(key, callback, **options)

    def cancel_watch(self, watch_id: int) -> None:
        """Stop the watch with this ID. A callback that is running is not interrupted."""
        self.watcher.cancel(watch_id)

    def watch_prefix_response(
        self, key_prefix: StrOrBytes, **options: Any
    ) -> tuple[Iterator[WatchResponse], CancelFunction]:
        """Like `watch_response`, but watch all keys that start with ``key_prefix``."""
        return self.watch_response(**options | _build_prefix_range_args(key_prefix))

    def watch_prefix(
        self, key_prefix: StrOrBytes, **options: Any
    ) -> tuple[Iterator[Event], CancelFunction]:
        """Like `watch`, but watch all keys that start with ``key_prefix``."""
        return self.watch(**options | _build_prefix_range_args(key_prefix))

    def watch_prefix_once_response(
        self, key_prefix: StrOrBytes, timeout: float | None = None, **options: Any
    ) -> WatchResponse:
        """Like `watch_once_response`, but watch all keys that start with ``key_prefix``."""
        return self.watch_once_response(
            timeout=timeout, **options | _build_prefix_range_args(key_prefix)
        )

    def watch_prefix_once(
        self, key_prefix: StrOrBytes, timeout: float | None = None, **options: Any
    ) -> Event:
        """Like `watch_once`, but watch all keys that start with ``key_prefix``."""
        return self.watch_once(timeout=timeout, **options | _build_prefix_range_args(key_prefix))

    def add_watch_prefix_callback(
        self, key_prefix: StrOrBytes, callback: WatchCallback, **options: Any
    ) -> int:
        """Like `add_watch_callback`, but watch all keys that start with ``key_prefix``."""
        return self.add_watch_callback(
            callback=callback, **options | _build_prefix_range_args(key_prefix)
        )

    # --- leases and locks -----------------------------------------------------------------------

    def lease(self, ttl: int, lease_id: int | None = None) -> Lease:
        """Create a lease that expires after ``ttl`` seconds. Raises PreconditionFailedError if
        ``lease_id`` is already in use."""
        request = pb.LeaseGrantRequest(TTL=ttl, ID=lease_id or 0)
        response = self._send_request(_GRANT_ONCE if lease_id else rpc_methods.LEASE_GRANT, request)
        return Lease(response.ID, response.TTL, self)

    def revoke_lease(self, lease_id: int) -> None:
        """Revoke a lease and delete its keys. Raises RpcError if the lease does not exist."""
        self._send_request(rpc_methods.LEASE_REVOKE, pb.LeaseRevokeRequest(ID=lease_id))

    def refresh_lease(self, lease_id: int) -> Iterator[pb.LeaseKeepAliveResponse]:
        """Renew a lease. Return an iterator with a single response, whose ``TTL`` is 0 if the lease
        has expired or been revoked."""
        return iter(
            [self._send_request(rpc_methods.KEEP_ALIVE, pb.LeaseKeepAliveRequest(ID=lease_id))]
        )

    def get_lease_info(self, lease_id: int) -> pb.LeaseTimeToLiveResponse:
        """Return a lease's remaining time and its keys."""
        return self._send_request(
            rpc_methods.TIME_TO_LIVE, pb.LeaseTimeToLiveRequest(ID=lease_id, keys=True)
        )

    def lock(self, name: str, ttl: int = 60) -> Lock:
        """Return a lock without acquiring it. Once acquired, the lock expires unless it is
        refreshed at least every ``ttl`` seconds."""
        return Lock(name, ttl, etcd_client=self)

    # --- the cluster ----------------------------------------------------------------------------

    @property
    def members(self) -> Iterator[Member]:
        """The current members."""
        return map(
            self._member_from_proto,
            self._send_request(rpc_methods.MEMBER_LIST, pb.MemberListRequest()).members,
        )

    def _member_from_proto(self, member: pb.Member) -> Member:
        return Member(member.ID, member.name, list(member.peerURLs), list(member.clientURLs), self)

    def add_member(self, urls: Iterable[str]) -> Member:
        """Add a voting member with these peer URLs, and return it."""
        response = self._send_request(rpc_methods.MEMBER_ADD, pb.MemberAddRequest(peerURLs=urls))
        return self._member_from_proto(response.member)

    def remove_member(self, member_id: int) -> None:
        """Remove a member from the cluster."""
        self._send_request(rpc_methods.MEMBER_REMOVE, pb.MemberRemoveRequest(ID=member_id))

    def update_member(self, member_id: int, peer_urls: Iterable[str]) -> None:
        """Change a member's peer URLs, which the other members use to connect to it."""
        self._send_request(
            rpc_methods.MEMBER_UPDATE, pb.MemberUpdateRequest(ID=member_id, peerURLs=peer_urls)
        )

    def status(self) -> Status:
        """Return a member's status. A client with one endpoint queries only that server."""
        status = self._send_request(rpc_methods.STATUS, pb.StatusRequest(), at=self._only_endpoint)
        leader = next((member for member in self.members if member.id == status.leader), None)
        return Status(status.version, status.dbSize, leader, status.raftIndex, status.raftTerm)

    def _send_maintenance_request(
        self, method: RpcMethod[ResponseT], request: Message
    ) -> ResponseT:
        """Send a database maintenance request to one member, without failover."""
        return self._send_request(
            method,
            request,
            _MAINTENANCE_TIMEOUT_SECONDS,
            at=self._only_endpoint or self._session.endpoint,
        )

    def hash(self) -> int:
        """Return a checksum of the member's database."""
        return self._send_maintenance_request(_HASH, pb.HashRequest()).hash

    def defragment(self) -> None:
        """Release the member's unused disk space."""
        self._send_maintenance_request(rpc_methods.DEFRAGMENT, pb.DefragmentRequest())

    def compact(self, revision: int, physical: bool = False) -> None:
        """Delete the history before a revision. If ``physical`` is set, wait until the member has
        removed the old revisions from its database."""
        send = self._send_maintenance_request if physical else self._send_request
        send(rpc_methods.COMPACT, pb.CompactionRequest(revision=revision, physical=physical))

    def snapshot(self, file_obj: IO[bytes]) -> None:
        """Download a snapshot to a temporary file, verify it, and then copy it to the binary file
        ``file_obj``."""
        from shutil import copyfileobj
        from tempfile import TemporaryDirectory

        with TemporaryDirectory() as directory, translate_errors():
            path = os.path.join(directory, "snapshot.db")
            Cluster(self._transport, self._view).snapshot(path)
            with open(path, "rb") as saved:
                copyfileobj(saved, file_obj)

    def create_alarm(self, member_id: int = 0) -> list[Alarm]:
        """Raise the NOSPACE alarm, which makes the cluster reject writes. Return the new alarm."""
        return self._send_alarm_request(rpc_methods.ALARM, "ACTIVATE", member_id, pb.NOSPACE)

    def disarm_alarm(self, member_id: int = 0) -> list[Alarm]:
        """Clear the NOSPACE alarm for the given member ID, and return the cleared alarms."""
        return self._send_alarm_request(rpc_methods.ALARM, "DEACTIVATE", member_id, pb.NOSPACE)

    def list_alarms(self, member_id: int = 0, alarm_type: str = "none") -> Iterator[Alarm]:
        """Return the active alarms. If ``alarm_type`` is ``"no space"``, return only alarms of that
        type."""
        kind = _lookup_choice("alarm_type", alarm_type, _ALARM_TYPES)
        return iter(self._send_alarm_request(_LIST_ALARMS, "GET", member_id, kind))

    def _send_alarm_request(
        self, method: RpcMethod[pb.AlarmResponse], action: Any, member_id: int, kind: Any
    ) -> list[Alarm]:
        response = self._send_request(
            method, pb.AlarmRequest(action=action, memberID=member_id, alarm=kind)
        )
        return [Alarm(alarm.alarm, alarm.memberID) for alarm in response.alarms]


class Etcd3Client(MultiEndpointEtcd3Client):
    """A client that initially connects to one server, and fails over to the other members of that
    server's cluster.

    ``ca_cert`` is the path of the CA certificate. ``cert_key`` and ``cert_cert`` are the paths of
    the client's private key and certificate. Setting any of these enables TLS.
    """

    def __init__(
        self,
        host: str = "localhost",
        port: int | str = 2379,
        ca_cert: StrPath | None = None,
        cert_key: StrPath | None = None,
        cert_cert: StrPath | None = None,
        timeout: float | None = None,
        user: str | None = None,
        password: str | None = None,
        grpc_options: GrpcOptions | None = None,
    ) -> None:
        files = CertificateFiles(ca_cert, cert_key, cert_cert)
        endpoint = Endpoint(host, port, any(files), files, opts=grpc_options)
        super().__init__([endpoint], timeout, user, password)


client = Etcd3Client


def _iter_values_with_metadata(response: pb.RangeResponse) -> Iterator[ValueWithMetadata]:
    return ((kv.value, KVMetadata(kv, response.header)) for kv in response.kvs)


def _build_prefix_range_args(prefix: StrOrBytes) -> dict[str, Any]:
    """Return the keyword arguments for watching all keys that start with ``prefix``."""
    key, range_end = prefix_range(to_bytes(prefix))
    return {"key": key, "range_end": range_end}


def _lookup_choice(argument: str, value: str | None, choices: dict[Any, Any]) -> Any:
    if value not in choices:
        raise ValueError(f"{argument} must be one of {list(choices)}, not {value!r}")
    return choices[value]
