"""The public methods of the client, which are the same in the blocking and the async client.

The code for watches, mirrors, leases and locks is imported when it is first used, because most
applications do not need it.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from functools import partial
from typing import (
    TYPE_CHECKING,
    Any,
    Concatenate,
    Generic,
    ParamSpec,
    Self,
    TypeVar,
    cast,
    overload,
)

from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client.aio.admin import AsyncAuth, AsyncCluster
from kvorum.client.aio.forms import Form
from kvorum.client.aio.transport import Transport
from kvorum.client.errors import Compacted
from kvorum.client.lease import Lease
from kvorum.client.namespace import (
    MISSING,
    KeyNamespace,
    OmittedArgumentType,
    RequestRange,
    key_to_bytes,
)
from kvorum.client.operations import kv, transactions
from kvorum.client.operations.kv import SessionWithOptions
from kvorum.client.operations.put_many import BatchPutWriter
from kvorum.client.operations.ranges import RangePaginator
from kvorum.client.operations.shared_leases import resolve_lease_id
from kvorum.client.operations.transactions import ConflictBackoff, TxnGuard
from kvorum.client.results import CommitResult, Entry, StrOrBytes, V, WatchEvent
from kvorum.client.rpc_methods import DELETE, RANGE, RETRYABLE_DELETE, RETRYABLE_TXN, TXN
from kvorum.client.session import SharedConnectionState
from kvorum.client.settings import DEFAULT_TIMEOUT_SECONDS, StrPath, resolve_settings
from kvorum.client.txn_ops import Delete, Key, Put, TxnOp
from kvorum.client.validation import check_has_run

if TYPE_CHECKING:
    from ssl import SSLContext

    from kvorum.client.aio.leader_job import AsyncLeaderJob, AsyncLeadership
    from kvorum.client.aio.managed_resource import AsyncManagedResource, AsyncMutex
    from kvorum.client.aio.resource_views import AsyncEphemeralKey, AsyncMirror
    from kvorum.client.aio.watch import AsyncWatch

P = ParamSpec("P")
T = TypeVar("T")
M = TypeVar("M")


class AsyncTransaction(Generic[V]):
    """The reads and writes of one transaction: the first argument of the function that you pass to
    `transact`.

    All reads return a consistent snapshot, plus the transaction's own writes. All writes happen
    together at the end, or not at all.
    """

    def __init__(self, transport: Transport, view: SessionWithOptions) -> None:
        self._transport = transport
        self._view = view
        self._revision = 0
        self._reads: dict[bytes, Entry[V] | None] = {}
        self._writes: dict[bytes, TxnOp[V]] = {}

    @overload
    async def get(self, key: StrOrBytes) -> Entry[V] | None: ...
    @overload
    async def get(self, key: StrOrBytes, *, default: V | str) -> Entry[V]: ...
    async def get(self, key: StrOrBytes, *, default: V | str | None = None) -> Entry[V] | None:
        """Return the key's entry. If the key does not exist, return None, or an entry with the
        `default` value."""
        raw_key = self._view.namespace.to_server_key(key)
        default_entry = None if default is None else self._view.make_unstored_entry(key, default)
        pending_write = self._writes.get(raw_key)
        if isinstance(pending_write, Put):
            return self._view.make_unstored_entry(key, pending_write.value)
        if pending_write is None and raw_key not in self._reads:
            request = pb.RangeRequest(key=raw_key, revision=self._revision)
            response = await self._transport.run(self._view.continue_read(RANGE, request))
            self._revision = self._revision or response.header.revision
            self._reads[raw_key] = self._view.to_entry(response.kvs[0]) if response.kvs else None
        entry = None if pending_write else self._reads[raw_key]
        return default_entry if entry is None else entry

    def put(
        self,
        key: StrOrBytes,
        value: V | str,
        *,
        ttl: int | None = None,
        lease: Lease | int | None = None,
    ) -> None:
        """Write a key at the end of the transaction. `ttl` and `lease` work as in the client's
        `put`."""
        # Check the arguments now, so that errors are raised here and not at the end.
        self._view.encode_value(value)
        resolve_lease_id(lease)
        self._writes[self._view.namespace.to_server_key(key)] = Put(
            key, value, ttl=ttl, lease=lease
        )

    def delete(self, key: StrOrBytes) -> None:
        """Delete a key at the end of the transaction."""
        self._writes[self._view.namespace.to_server_key(key)] = Delete(key)

    async def _try_commit(self) -> bool:
        """Write the changes, unless another client has changed a key that was read. Return whether
        they were written."""
        if not self._writes:
            return True  # all reads were of one revision, so they are consistent
        guards = [
            Key(self._view.namespace.to_client_key(raw_key)).mod_revision
            == (entry.mod_revision if entry else 0)
            for raw_key, entry in self._reads.items()
        ]
        ops = tuple(self._writes.values())
        return bool(await self._transport.run(transactions.commit(self._view, ops, guards, ())))


class AsyncClient(Form, Generic[V]):
    """A client for etcd and Kvorum servers.

    `endpoints` are the servers, such as ``"10.0.0.1:2379"``, or a single URL with all settings.
    Without endpoints, every setting that you do not pass comes from etcdctl's environment
    variables, such as ``ETCDCTL_ENDPOINTS``. If they name no server, the client connects to the
    member whose directory is in ``KVORUM_DIR``, or else to ``127.0.0.1:2379``. With endpoints, the
    environment is ignored.

    A URL has the form ``etcd://user:password@host1,host2/prefix/?timeout=2``, or ``etcds://`` for
    TLS. Its query can also set ``cacert``, ``cert`` and ``key``.

    `user` and `password` are required if the servers use authentication. `cacert` is the file with
    the CA certificate that verifies the servers. `cert` and `key` are the files of this client's
    own certificate. The files are read again when they change.

    With `cacert`, the client trusts only that CA, and otherwise OpenSSL's default CAs, even if
    truststore or pip-system-certs has patched ``ssl``. To configure TLS yourself, pass an
    ``ssl.SSLContext`` as `tls` instead, such as ``truststore.SSLContext(ssl.PROTOCOL_TLS_CLIENT)``.
    Do not use that context for anything else, because the client restricts it to HTTP/2.

    `timeout` limits each call, including retries, in seconds. The client connects when you first
    use it. Invalid arguments raise TypeError or ValueError, and certificate files or a
    ``KVORUM_DIR`` that cannot be used raise InvalidRequest. So does a ``KVORUM_DIR`` whose cluster
    has none of the servers in ``ETCDCTL_ENDPOINTS``.

    A client cannot be pickled, so in a process pool, create one in each worker.

    The client belongs to the event loop that first uses it.
    """

    _is_derived = False
    """Whether this client was derived from another one, whose connections it uses."""

    def __init__(
        self,
        *endpoints: str | Iterable[str],
        user: str | None = None,
        password: str | None = None,
        cacert: StrPath | None = None,
        cert: StrPath | None = None,
        key: StrPath | None = None,
        tls: SSLContext | None = None,
        timeout: float = DEFAULT_TIMEOUT_SECONDS,
    ) -> None:
        settings = resolve_settings(
            endpoints, (user, password), (cacert, cert, key), tls=tls, timeout=timeout
        )
        self._view = SessionWithOptions(SharedConnectionState(settings))
        self._transport = Transport(self._view.session)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of {self._view}>"

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc: object) -> None:
        if not self._is_derived:
            await self.close()

    async def close(self) -> None:
        """Stop the client's leader jobs, release everything that it holds, and close its
        connections. The end of an ``async with`` block does this automatically. If you forget to
        close a client, Python issues a ResourceWarning, which ``python -X dev`` shows.

        Clients made with `namespace`, `with_options` and `typed` share these connections. Closing
        one of them closes them all, but the end of its ``async with`` block does not.
        """
        await self._transport.close()

    @property
    def ready(self) -> bool:
        """Whether an application that embeds its store can serve: see `kvorum.embed.join`. This
        sends no request, so a readiness probe can use it. It is always true for a client with
        endpoints, which can therefore stand in for an embedded store, as in tests."""
        return not self.reason

    @property
    def reason(self) -> str:
        """Why the client is not `ready`, and what to do; empty if it is."""
        return ""

    def namespace(self, prefix: StrOrBytes) -> Self:
        """Return a client that adds `prefix` to the start of every key, and removes it from the
        keys that it returns. Both clients share the same connections."""
        return self._derive(
            namespace=KeyNamespace(self._view.namespace.prefix + key_to_bytes(prefix))
        )

    def with_options(
        self, *, timeout: float | None = None, serializable: bool | None = None
    ) -> Self:
        """Return a client with a different `timeout` in seconds, or with `serializable` reads. Both
        clients share the same connections, and None keeps the current setting.

        A serializable read queries a single server. It works without a majority of the members, but
        the result may be out of date.
        """
        return self._derive(timeout=timeout, serializable=serializable)

    def typed(self, model: type[M]) -> AsyncClient[M]:
        """Return a client whose values are objects, stored as JSON. Both clients share the same
        connections.

        `model` is a dataclass, a pydantic or msgspec model, or a type such as ``dict[str, int]``.
        Except for pydantic models, this requires the ``typed`` extra, and raises ImportError
        without it. The type also applies to `watch`, `mirror`, `commit` and `transact`.

        A stored value is converted when you read ``entry.value``, which raises InvalidValue if the
        value does not match the type. Writing an object also raises it, if the object would not
        be read back equal, such as one with a ``SecretStr`` or an infinite float. In pydantic
        models, computed fields and ``alias`` work, but a ``validation_alias`` requires
        ``populate_by_name=True``.
        """
        from kvorum.client.serialization import require_model_library

        return cast("AsyncClient[M]", self._derive(model=require_model_library(model)))

    def _derive(self, view: Any = None, **settings: object) -> Self:
        client = object.__new__(type(self))  # `copy` takes five times as long
        client.__dict__.update(self.__dict__)
        client._view = (view or self._view).replace(**settings)
        client._is_derived = True
        return client

    # --- keys and values ------------------------------------------------------------------------

    @overload
    async def get(self, key: StrOrBytes, *, revision: int | None = None) -> Entry[V] | None: ...
    @overload
    async def get(
        self, key: StrOrBytes, *, default: V | str, revision: int | None = None
    ) -> Entry[V]: ...
    async def get(
        self, key: StrOrBytes, *, default: V | str | None = None, revision: int | None = None
    ) -> Entry[V] | None:
        """Return the key's entry, as it is now or as it was at `revision`. If the key does not
        exist, return None, or an entry with the `default` value. Raises Compacted if the server no
        longer has that revision."""
        if revision is None and self._transport.can_read_at_once():
            entry: Any = kv.get_at_once(self._view, key, default)
            if entry is MISSING:
                return await self._transport.run(kv.fetch(self._view, key, default, None))
            return entry  # type: ignore[no-any-return]
        return await self._transport.run(kv.get(self._view, key, default, revision))

    async def put(
        self,
        key: StrOrBytes,
        value: V | str,
        *,
        ttl: int | None = None,
        lease: Lease | int | None = None,
        retry: bool = False,
    ) -> int:
        """Write a key, and return the revision of the write.

        With `ttl`, the key is deleted after this many seconds, or slightly later. With `lease`, it
        is deleted when the lease or lock ends. Raises LeaseLost if that has already happened.
        With neither, the key no longer expires. To keep its remaining time, pass
        ``lease=entry.lease``.

        If the response is lost, the write may have succeeded, and the call raises OutcomeUnknown.
        Pass ``retry=True`` to send the write again instead, if writing twice does no harm.
        """
        return await self._transport.run(
            kv.put(self._view, key, value, ttl=ttl, lease=lease, retry=retry)
        )

    async def put_many(
        self,
        pairs: Mapping[str, V | str] | Iterable[tuple[StrOrBytes, V | str]],
        *,
        lease: Lease | int | None = None,
    ) -> int:
        """Write many keys quickly and in order, and return how many were written. `lease` works as
        in `put`.

        The keys are written in several batches. If the call fails, some of them may have been
        written. Each batch is sent only after the previous one has succeeded, so there is no gap.
        """
        return await self._transport.run(BatchPutWriter(self._view, pairs, lease).write_all())

    @overload
    async def delete(self, key: StrOrBytes, *, retry: bool = False) -> int: ...
    @overload
    async def delete(self, *, prefix: StrOrBytes, retry: bool = False) -> int: ...
    @overload
    async def delete(
        self, *, start: StrOrBytes, end: StrOrBytes | None, retry: bool = False
    ) -> int: ...
    async def delete(
        self,
        key: StrOrBytes | None = None,
        *,
        prefix: StrOrBytes | None = None,
        start: StrOrBytes | None = None,
        end: StrOrBytes | OmittedArgumentType | None = MISSING,
        retry: bool = False,
    ) -> int:
        """Delete a key, all keys with a `prefix`, or the keys from `start` up to `end`. Return how
        many keys were deleted.

        An empty prefix raises ValueError. To delete all keys, pass ``start="", end=None``. `retry`
        works as in `put`. Keys deleted by an attempt whose response was lost are not counted.
        """
        key_range = kv.resolve_delete_range(
            self._view.namespace, key=key, prefix=prefix, start=start, end=end
        )
        request = pb.DeleteRangeRequest(key=key_range[0], range_end=key_range[1])
        method = RETRYABLE_DELETE if retry else DELETE
        return (await self._transport.run(self._view.call(method, request))).deleted

    @overload
    def range(
        self,
        *,
        prefix: StrOrBytes = "",
        revision: int | None = None,
        limit: int | None = None,
        reverse: bool = False,
    ) -> AsyncIterator[Entry[V]]: ...
    @overload
    def range(
        self,
        *,
        start: StrOrBytes,
        end: StrOrBytes | None,
        revision: int | None = None,
        limit: int | None = None,
        reverse: bool = False,
    ) -> AsyncIterator[Entry[V]]: ...
    def range(
        self,
        *,
        prefix: StrOrBytes | OmittedArgumentType = MISSING,
        start: StrOrBytes | OmittedArgumentType = MISSING,
        end: StrOrBytes | OmittedArgumentType | None = MISSING,
        revision: int | None = None,
        limit: int | None = None,
        reverse: bool = False,
    ) -> AsyncIterator[Entry[V]]:
        """Iterate over entries in the order of their keys: all of them, those with a `prefix`, or
        those from `start` up to `end`.

        All entries come from one revision: the current one, or `revision`. They are fetched in
        batches. `limit` is the maximum number of entries, and `reverse` starts with the last key.
        Raises Compacted if the server no longer has the revision.
        """
        key_range = self._view.namespace.resolve_range_or_all(prefix, start, end)
        paginator = RangePaginator(
            self._view, key_range, revision=revision, limit=limit, reverse=reverse
        )
        return self._iter_entries(paginator)

    async def _iter_entries(self, paginator: RangePaginator) -> AsyncIterator[Entry[V]]:
        while not paginator.is_done:
            for entry in await self._transport.run(paginator.fetch_page()):
                yield entry

    @overload
    async def count(self, *, prefix: StrOrBytes = "") -> int: ...
    @overload
    async def count(self, *, start: StrOrBytes, end: StrOrBytes | None) -> int: ...
    async def count(
        self,
        *,
        prefix: StrOrBytes | OmittedArgumentType = MISSING,
        start: StrOrBytes | OmittedArgumentType = MISSING,
        end: StrOrBytes | OmittedArgumentType | None = MISSING,
    ) -> int:
        """Return the number of keys: all of them, those with a `prefix`, or those from `start` up
        to `end`."""
        key_range = self._view.namespace.resolve_range_or_all(prefix, start, end)
        return (await self._count_range(key_range)).count

    async def revision(self) -> int:
        """Return the store's current revision. To see every change after a `range`, pass the same
        revision to `range` as ``revision=`` and to `watch` as ``after=``."""
        # Any key would do, but a user may only have access to keys in the client's namespace.
        return (
            await self._count_range((self._view.namespace.prefix or b"\0", b""))
        ).header.revision

    async def _count_range(self, key_range: RequestRange) -> pb.RangeResponse:
        request = pb.RangeRequest(key=key_range[0], range_end=key_range[1], count_only=True)
        return await self._transport.run(self._view.read_range(request))

    # --- transactions ---------------------------------------------------------------------------

    async def commit(
        self,
        *ops: TxnOp[V],
        when: TxnGuard | Iterable[TxnGuard] = (),
        otherwise: TxnOp[V] | Iterable[TxnOp[V]] = (),
        retry: bool = False,
    ) -> CommitResult[V]:
        """Run all `ops` in one transaction if every condition in `when` is true. Otherwise, run
        the operations in `otherwise`.

        An operation is a `Put`, `Get` or `Delete`. A condition is a comparison made with `Key`, an
        entry that must not have changed since you read it, or a lock or a recipe's claim that you
        must still hold.

        The result is true if all conditions were true. Raises LeaseLost if the client already knows
        that a lock is lost. `retry` works as in `put`.
        """
        method = RETRYABLE_TXN if retry else TXN
        return await self._transport.run(
            transactions.commit(self._view, ops, when, otherwise, method=method)
        )

    async def transact(
        self,
        func: Callable[Concatenate[AsyncTransaction[V], P], Awaitable[T]],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> T:
        """Call ``func(tx, *args, **kwargs)``, commit the writes that it made with `tx`, and return
        its result.

        If another client has changed a key that `func` read, nothing is written, and `func` is
        called again. It must therefore have no other side effects. Raises WaitTimeout if there is
        still a conflict when the client's timeout has passed.
        """
        backoff = ConflictBackoff(self._view)
        while True:
            transaction: AsyncTransaction[V] = AsyncTransaction(self._transport, self._view)
            try:
                result = await func(transaction, *args, **kwargs)
                check_has_run("func", result)
                if await transaction._try_commit():
                    return result
            except Compacted:
                pass  # the revision that it read was compacted in the meantime
            await self._transport.run(backoff.wait())

    # --- watches and mirrors --------------------------------------------------------------------

    @overload
    def watch(
        self, key: StrOrBytes, *, after: int | None = None, previous: bool = False
    ) -> AsyncWatch[WatchEvent[V]]: ...
    @overload
    def watch(
        self, *, prefix: StrOrBytes = "", after: int | None = None, previous: bool = False
    ) -> AsyncWatch[WatchEvent[V]]: ...
    @overload
    def watch(
        self,
        *,
        start: StrOrBytes,
        end: StrOrBytes | None,
        after: int | None = None,
        previous: bool = False,
    ) -> AsyncWatch[WatchEvent[V]]: ...
    def watch(
        self,
        key: StrOrBytes | OmittedArgumentType = MISSING,
        *,
        prefix: StrOrBytes | OmittedArgumentType = MISSING,
        start: StrOrBytes | OmittedArgumentType = MISSING,
        end: StrOrBytes | OmittedArgumentType | None = MISSING,
        after: int | None = None,
        previous: bool = False,
    ) -> AsyncWatch[WatchEvent[V]]:
        """Return an iterator over the changes of a key, of all keys with a `prefix`, of the keys
        from `start` up to `end`, or of all keys.

        It yields the changes from now on, or those after the revision `after`. With
        ``previous=True``, each change includes the entry before it. Iterating raises Compacted if
        the server no longer has all changes since `after`, and Restored if the store's revision has
        gone back.
        """
        from kvorum.client.aio.watch import AsyncWatch
        from kvorum.client.aio.watch_stream import WatchStream

        key_range = self._view.namespace.resolve_range_or_all(prefix, start, end, key)
        return AsyncWatch(
            WatchStream(self._transport, self._view, key_range, after=after, previous=previous)
        )

    def leaders(self, name: StrOrBytes) -> AsyncWatch[Entry | None]:
        """Return an iterator over the leaders of an election. It yields the current leader's entry,
        then each new one, and None whenever there is no leader. The entry's value is what the
        leader passed to `lead`. Raises InvalidRequest if data blocks the election, as in `lock`."""
        from kvorum.client.aio.election_observer import ElectionObserver
        from kvorum.client.aio.watch import AsyncWatch

        view = self._view.replace(model=bytes)
        return AsyncWatch(ElectionObserver(self._transport, view, name))

    def mirror(
        self,
        *,
        prefix: StrOrBytes = "",
        on_change: Callable[[WatchEvent[V]], object] | None = None,
        max_age: float | None = None,
        on_stale: Callable[[], object] | None = None,
        on_fresh: Callable[[], object] | None = None,
    ) -> AsyncManagedResource[AsyncMirror[V]]:
        """Keep a local copy of all keys with a `prefix`, or of all keys. It is updated
        automatically.

        `on_change` is called after each change. If the copy is older than `max_age` seconds, reads
        raise StaleMirror; by default, there is no limit. `on_stale` is called when the copy becomes
        too old, and `on_fresh` when it is up to date again. These are plain functions, not
        ``async def``. They delay the client's other work, so one that takes a second is logged.
        Their exceptions are logged too. In a blocking client, they run in the client's thread,
        where a call to the same client raises RuntimeError.
        """
        from kvorum.client.aio.managed_resource import AsyncManagedResource
        from kvorum.client.aio.range_cache import RangeCache
        from kvorum.client.aio.range_cache_updater import MirrorUpdater
        from kvorum.client.aio.resource_views import AsyncMirror

        view, key_range = self._view, self._view.namespace.resolve_range(prefix=prefix)
        return AsyncManagedResource(
            self._transport,
            lambda transport: MirrorUpdater(
                RangeCache(transport, view, key_range),
                on_change,
                max_age=max_age,
                on_stale=on_stale,
                on_fresh=on_fresh,
            ),
            AsyncMirror,
        )

    # --- leases and locks -----------------------------------------------------------------------

    def announce(
        self, key: StrOrBytes, value: V | str, *, ttl: int = 10
    ) -> AsyncManagedResource[AsyncEphemeralKey[V]]:
        """Keep a key in the store while the ``async with`` block runs.

        If somebody deletes the key, or its lease expires during an outage, the client writes it
        again. If the application dies, the key is deleted after `ttl` seconds. To change the value,
        call `update` on the announcement, because `put` raises InvalidRequest for this key.

        Give each instance its own key. If two announce the same key, the last write wins.
        """
        from kvorum.client.aio.ephemeral_key_resource import EphemeralKeyResource
        from kvorum.client.aio.managed_resource import AsyncManagedResource
        from kvorum.client.aio.resource_views import AsyncEphemeralKey

        factory = partial(EphemeralKeyResource, view=self._view, key=key, value=value, ttl=ttl)
        return AsyncManagedResource(self._transport, factory, AsyncEphemeralKey)

    def lease(
        self, *, ttl: int = 10, on_lost: Callable[[], object] | None = None
    ) -> AsyncManagedResource[Lease]:
        """Hold a lease, which is renewed automatically, while the ``async with`` block runs. Keys
        written with ``lease=`` are deleted at the end of the block, or `ttl` seconds after the
        application dies.

        `on_lost` is called if the lease is lost before the end.
        """
        from kvorum.client.aio.lease_resource import LeaseResource
        from kvorum.client.aio.managed_resource import AsyncManagedResource, identity

        factory = partial(LeaseResource, view=self._view, ttl=ttl)
        return AsyncManagedResource(self._transport, factory, identity, on_lost)

    def lock(
        self,
        name: StrOrBytes,
        *,
        ttl: int = 10,
        timeout: float | None = None,
        on_lost: Callable[[], object] | None = None,
    ) -> AsyncMutex:
        """Hold a lock while the ``async with`` block runs. Clients get it in the order in which
        they requested it.

        By default, this waits indefinitely. With `timeout`, it raises WaitTimeout if the lock is
        not free within this many seconds; 0 tries once. If the application dies, the lock is
        released after `ttl` seconds. `on_lost` is called if the lock is lost before the end of the
        block.

        This keeps waiting through outages. It raises Unavailable if `timeout` passes during one, or
        if this client has never reached a server. After an outage that lasts longer than `ttl`, the
        caller continues at the end of the queue.

        An application that freezes for longer than `ttl` loses the lock, but does not notice until
        it continues. To prevent late writes, pass ``when=lock`` to `commit`, or have other stores
        reject an old ``lock.token``.

        `etcdctl lock` uses the same keys and respects these locks. Nested names such as ``user/1``
        and ``user/1/email`` are independent, except for etcd's own clients, which wait for every
        older key that starts with ``name + "/"``. If such a key has no lease, this raises
        InvalidRequest, and `kvorumctl lock` fails too, while `etcdctl` and the server's lock
        service keep waiting. Data with a `ttl` directly below the name looks like a contender, so
        the lock waits for it, and logs its key.
        """
        from kvorum.client.lock_keys import get_host_and_pid

        return self.lead(name, value=get_host_and_pid(), ttl=ttl, timeout=timeout, on_lost=on_lost)

    def lead(
        self,
        name: StrOrBytes,
        *,
        value: StrOrBytes = "",
        ttl: int = 10,
        timeout: float | None = None,
        on_lost: Callable[[], object] | None = None,
    ) -> AsyncMutex:
        """Lead an election while the ``async with`` block runs, after waiting for the current
        leader to finish. Other clients can read `value` with `leaders`.

        The other arguments, and the risk of late writes, are the same as for `lock`. `etcdctl
        elect` uses the same keys.
        """
        from kvorum.client.aio.lock_resource import LockSpec
        from kvorum.client.aio.managed_resource import AsyncMutex

        return AsyncMutex(self._transport, LockSpec(self._view, name, value, ttl, timeout), on_lost)

    def run_as_leader(
        self,
        name: StrOrBytes,
        function: Callable[[AsyncLeadership], Awaitable[object]],
        *,
        value: StrOrBytes | None = None,
        ttl: int = 10,
        stop_timeout: float = 10.0,
    ) -> AsyncLeaderJob:
        """Return a handle immediately, and call ``function(lead)`` in the background each time this
        process becomes the leader. The function must return once ``lead.sleep(seconds)`` returns
        False, or a loop over ``lead.every(seconds)`` ends. If it returns earlier, this process
        remains the leader, and the function is not called again until the leader changes.

        After an exception, a lost leadership or a server error, the client logs the cause, backs
        off for 0.5 to about 30 seconds, and campaigns again, but never while the previous call is
        still running. It also keeps trying while the quota is full. Its messages go to the logger
        "kvorum.client".

        Stopping the job or closing the client signals the function, and releases the leadership
        after it has returned. The function can use the client until then. After `stop_timeout`
        seconds, the lease is left to expire instead. If you use the handle in an ``async with``
        block, its end stops the job.

        The function runs in a task, which is cancelled if the leadership is lost.

        A forked process neither leads nor campaigns. By default, `value` is the host's name and the
        process ID. The other arguments, and the risk of late writes, are the same as for `lead`.
        """
        from kvorum.client.aio.leader_job import AsyncLeaderJob
        from kvorum.client.aio.lock_resource import LockSpec
        from kvorum.client.lock_keys import get_host_and_pid

        value = get_host_and_pid() if value is None else value
        spec = LockSpec(self._view, name, value, ttl)
        return AsyncLeaderJob(self._transport, spec, function, stop_timeout)

    # --- administration -------------------------------------------------------------------------

    @property
    def auth(self) -> AsyncAuth:
        """Users, roles and permissions."""
        return AsyncAuth(self._transport, self._view)

    @property
    def cluster(self) -> AsyncCluster:
        """The cluster's members and their maintenance."""
        return AsyncCluster(self._transport, self._view)
