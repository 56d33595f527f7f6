"""The public methods of the client, which are the same in the blocking and the async form.

The code for watches, mirrors, leases and locks is imported when it is first used, because most
programs do not need it.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from copy import copy
from functools import partial
from typing import TYPE_CHECKING, Concatenate, Generic, ParamSpec, Self, TypeVar, cast, overload

from kvorum.client.aio.admin import AsyncAuth, AsyncCluster
from kvorum.client.aio.transport import Transport
from kvorum.client.data import Change, Committed, Data, Entry, V
from kvorum.client.errors import Compacted
from kvorum.client.lease import Lease
from kvorum.client.methods import DELETE, DELETE_AGAIN, TXN, TXN_AGAIN
from kvorum.client.plans import keys, transactions
from kvorum.client.plans.keys import Batches, Pages, View
from kvorum.client.plans.leases import lease_id
from kvorum.client.plans.transactions import Guard, Patience
from kvorum.client.session import Session
from kvorum.client.settings import TIMEOUT, Path, read_settings
from kvorum.client.spaces import MISSING, Missing, Space, Span, encode
from kvorum.client.steps import Delete, Key, Put, Step
from kvorum.common.pb import etcdserverpb as pb

if TYPE_CHECKING:
    from ssl import SSLContext

    from kvorum.client.aio.handles import AsyncAnnouncement, AsyncMirror
    from kvorum.client.aio.held import AsyncHeld, AsyncMutex
    from kvorum.client.aio.watch import AsyncWatch

P = ParamSpec("P")
T = TypeVar("T")
M = TypeVar("M")


class AsyncTransaction(Generic[V]):
    """The reads and writes of one transaction: the first argument of the function that you pass to
    `transact`.

    All reads return the state of one moment, plus the transaction's own writes. All writes happen
    together at the end, or not at all.
    """

    def __init__(self, transport: Transport, view: View) -> None:
        self._transport = transport
        self._view = view
        self._revision = 0
        self._read: dict[bytes, Entry[V] | None] = {}
        self._writes: dict[bytes, Step[V]] = {}

    @overload
    async def get(self, key: Data) -> Entry[V] | None: ...
    @overload
    async def get(self, key: Data, *, default: V | str) -> Entry[V]: ...
    async def get(self, key: Data, *, default: V | str | None = None) -> Entry[V] | None:
        """Return the key's entry. If the key does not exist, return None, or an entry with the
        `default` value."""
        raw = self._view.space.key(key)
        missing = None if default is None else self._view.unwritten(key, default)
        written = self._writes.get(raw)
        if isinstance(written, Put):
            return self._view.unwritten(key, written.value)
        if written is None and raw not in self._read:
            request = pb.RangeRequest(key=raw, revision=self._revision)
            answer = await self._transport.run(self._view.read(request))
            self._revision = self._revision or answer.header.revision
            self._read[raw] = self._view.entry(answer.kvs[0]) if answer.kvs else None
        found = None if written else self._read[raw]
        return missing if found is None else found

    def put(
        self, key: Data, value: V | str, *, ttl: int | None = None, lease: Lease | int | None = None
    ) -> None:
        """Write a key at the end of the transaction. `ttl` and `lease` work as in the client's
        `put`."""
        # Check the arguments now, so that errors are raised here and not at the end.
        self._view.raw(value)
        lease_id(lease)
        self._writes[self._view.space.key(key)] = Put(key, value, ttl=ttl, lease=lease)

    def delete(self, key: Data) -> None:
        """Delete a key at the end of the transaction."""
        self._writes[self._view.space.key(key)] = Delete(key)

    async def _finish(self) -> bool:
        """Write the changes, unless another client has changed a key that was read. Return whether
        they were written."""
        if not self._writes:
            return True  # all reads were of one revision, so they are consistent
        guards = [
            Key(self._view.space.name(raw)).mod_revision == (entry.mod_revision if entry else 0)
            for raw, entry in self._read.items()
        ]
        steps = tuple(self._writes.values())
        return bool(await self._transport.run(transactions.commit(self._view, steps, guards, ())))


class AsyncClient(Generic[V]):
    """A client for etcd and Kvorum servers.

    `endpoints` are the servers, such as ``"10.0.0.1:2379"``, or a single URL with all settings.
    Without endpoints, every setting that you do not pass comes from etcdctl's environment
    variables, such as ``ETCDCTL_ENDPOINTS``. If they name no server, the client connects to the
    member whose directory is in ``KVORUM_DIR``, or else to ``127.0.0.1:2379``. With endpoints, the
    environment is ignored.

    `user` and `password` are required if the servers use authentication. `cacert` is the file with
    the CA certificate that verifies the servers. `cert` and `key` are the files of this client's
    own certificate. To configure TLS yourself, pass an ``ssl.SSLContext`` as `tls` instead. Do not
    use that context for anything else, because the client restricts it to HTTP/2.

    `timeout` limits each call, including retries, in seconds. The client connects when you first
    use it. Invalid arguments raise TypeError or ValueError, and certificate files or a
    ``KVORUM_DIR`` that cannot be used raise Refused.

    The client belongs to the event loop that first uses it.
    """

    _is_view = False
    """Whether this client was derived from another one, whose connections it uses."""

    def __init__(
        self,
        *endpoints: str | Iterable[str],
        user: str | None = None,
        password: str | None = None,
        cacert: Path | None = None,
        cert: Path | None = None,
        key: Path | None = None,
        tls: SSLContext | None = None,
        timeout: float = TIMEOUT,
    ) -> None:
        settings = read_settings(
            endpoints, (user, password), (cacert, cert, key), tls=tls, timeout=timeout
        )
        self._view = View(Session(settings))
        self._transport = Transport(self._view.session)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of {self._view}>"

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc: object) -> None:
        if not self._is_view:
            await self.close()

    async def close(self) -> None:
        """Release everything that the client holds, and close its connections. The end of an
        ``async with`` block does this automatically.

        Clients made with `namespace`, `with_options` and `typed` share these connections. Closing
        one of them closes them all, but the end of its ``async with`` block does not.
        """
        await self._transport.close()

    def namespace(self, prefix: Data) -> Self:
        """Return a client that adds `prefix` to the start of every key, and removes it from the
        keys that it returns. Both clients share the same connections."""
        return self._changed(space=Space(self._view.space.prefix + encode(prefix)))

    def with_options(
        self, *, timeout: float | None = None, serializable: bool | None = None
    ) -> Self:
        """Return a client with a different `timeout` in seconds, or with `serializable` reads. Both
        clients share the same connections, and None keeps the current setting.

        A serializable read asks a single server. It works without a majority of the members, but
        the result may be out of date.
        """
        return self._changed(timeout=timeout, serializable=serializable)

    def typed(self, model: type[M]) -> AsyncClient[M]:
        """Return a client whose values are objects, stored as JSON. Both clients share the same
        connections.

        `model` is a dataclass, a pydantic or msgspec model, or a type such as ``dict[str, int]``.
        Except for pydantic models, this requires ``pip install 'kvorum[typed]'`` and raises
        ImportError without it.

        A stored value is converted when you read ``entry.value``, which raises Unfit if the value
        does not match the type.
        """
        from kvorum.client.models import check

        return cast("AsyncClient[M]", self._changed(model=check(model)))

    def _changed(self, **settings: object) -> Self:
        other = copy(self)
        other._view = self._view.changed(**settings)
        other._is_view = True
        return other

    # --- keys and values ------------------------------------------------------------------------

    @overload
    async def get(self, key: Data, *, revision: int | None = None) -> Entry[V] | None: ...
    @overload
    async def get(
        self, key: Data, *, default: V | str, revision: int | None = None
    ) -> Entry[V]: ...
    async def get(
        self, key: Data, *, default: V | str | None = None, revision: int | None = None
    ) -> Entry[V] | None:
        """Return the key's entry, as it is now or as it was at `revision`. If the key does not
        exist, return None, or an entry with the `default` value. Raises Compacted if the server no
        longer has that revision."""
        return await self._transport.run(keys.get(self._view, key, default, revision))

    async def put(
        self,
        key: Data,
        value: V | str,
        *,
        ttl: int | None = None,
        lease: Lease | int | None = None,
        retry: bool = False,
    ) -> int:
        """Write a key, and return the revision of the write.

        With `ttl`, the key is deleted after this many seconds, or slightly later. With `lease`, it
        is deleted when the lease or lock ends. Raises Lost if that has already happened.

        If the response is lost, the write may have succeeded, and the call raises OutcomeUnknown.
        Pass ``retry=True`` to send the write again instead, if writing twice does no harm.
        """
        return await self._transport.run(
            keys.put(self._view, key, value, ttl=ttl, lease=lease, retry=retry)
        )

    async def put_many(
        self,
        pairs: Mapping[str, V | str] | Iterable[tuple[Data, V | str]],
        *,
        lease: Lease | int | None = None,
    ) -> int:
        """Write many keys quickly and in order, and return how many were written. `lease` works as
        in `put`.

        The keys are written in several batches. If the call fails, some of them may have been
        written.
        """
        batches = Batches(self._view, pairs, lease)
        while await self._transport.run(batches.next()):
            pass
        return batches.written

    @overload
    async def delete(self, key: Data, *, retry: bool = False) -> int: ...
    @overload
    async def delete(self, *, prefix: Data, retry: bool = False) -> int: ...
    @overload
    async def delete(self, *, start: Data, end: Data | None, retry: bool = False) -> int: ...
    async def delete(
        self,
        key: Data | None = None,
        *,
        prefix: Data | None = None,
        start: Data | None = None,
        end: Data | Missing | None = MISSING,
        retry: bool = False,
    ) -> int:
        """Delete a key, all keys with a `prefix`, or the keys from `start` up to `end`. Return how
        many keys were deleted.

        An empty prefix raises ValueError. To delete all keys, pass ``start="", end=None``. `retry`
        works as in `put`. Keys deleted by an attempt whose response was lost are not counted.
        """
        span = keys.deletable(self._view.space, key=key, prefix=prefix, start=start, end=end)
        request = pb.DeleteRangeRequest(key=span[0], range_end=span[1])
        method = DELETE_AGAIN if retry else DELETE
        return (await self._transport.run(self._view.ask(method, request))).deleted

    @overload
    def range(
        self,
        *,
        prefix: Data = "",
        revision: int | None = None,
        limit: int | None = None,
        reverse: bool = False,
    ) -> AsyncIterator[Entry[V]]: ...
    @overload
    def range(
        self,
        *,
        start: Data,
        end: Data | None,
        revision: int | None = None,
        limit: int | None = None,
        reverse: bool = False,
    ) -> AsyncIterator[Entry[V]]: ...
    def range(
        self,
        *,
        prefix: Data | Missing = MISSING,
        start: Data | Missing = MISSING,
        end: Data | Missing | None = MISSING,
        revision: int | None = None,
        limit: int | None = None,
        reverse: bool = False,
    ) -> AsyncIterator[Entry[V]]:
        """Iterate over entries in the order of their keys: all of them, those with a `prefix`, or
        those from `start` up to `end`.

        All entries are as they were at one moment: now, or at `revision`. They are fetched in
        batches. `limit` is the maximum number of entries, and `reverse` starts with the last key.
        Raises Compacted if the server no longer has the revision.
        """
        span = self._view.space.several(prefix, start, end)
        pages = Pages(self._view, span, revision=revision, limit=limit, reverse=reverse)
        return self._entries(pages)

    async def _entries(self, pages: Pages) -> AsyncIterator[Entry[V]]:
        while not pages.is_done:
            for entry in await self._transport.run(pages.next()):
                yield entry

    @overload
    async def count(self, *, prefix: Data = "") -> int: ...
    @overload
    async def count(self, *, start: Data, end: Data | None) -> int: ...
    async def count(
        self,
        *,
        prefix: Data | Missing = MISSING,
        start: Data | Missing = MISSING,
        end: Data | Missing | None = MISSING,
    ) -> int:
        """Return the number of keys: all of them, those with a `prefix`, or those from `start` up
        to `end`."""
        span = self._view.space.several(prefix, start, end)
        return (await self._counted(span)).count

    async def revision(self) -> int:
        """Return the store's current revision. To see every change after a `range`, pass the same
        revision to `range` as ``revision=`` and to `watch` as ``after=``."""
        # Any key would do, but a user may only have access to keys in the client's namespace.
        return (await self._counted((self._view.space.prefix or b"\0", b""))).header.revision

    async def _counted(self, span: Span) -> pb.RangeResponse:
        request = pb.RangeRequest(key=span[0], range_end=span[1], count_only=True)
        return await self._transport.run(self._view.read(request))

    # --- transactions ---------------------------------------------------------------------------

    async def commit(
        self,
        *steps: Step[V],
        when: Guard | Iterable[Guard] = (),
        otherwise: Step[V] | Iterable[Step[V]] = (),
        retry: bool = False,
    ) -> Committed[V]:
        """Run all `steps` in one transaction if every condition in `when` is true. Otherwise, run
        the steps in `otherwise`.

        A step is a `Put`, `Get` or `Delete`. A condition is a comparison made with `Key`, an entry
        that must not have changed since you read it, or a lock that you must still hold.

        The result is true if all conditions were true. Raises Lost if the client already knows that
        a lock is lost. `retry` works as in `put`.
        """
        method = TXN_AGAIN if retry else TXN
        return await self._transport.run(
            transactions.commit(self._view, steps, when, otherwise, method=method)
        )

    async def transact(
        self,
        do: Callable[Concatenate[AsyncTransaction[V], P], Awaitable[T]],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> T:
        """Call ``do(tx, *args, **kwargs)``, commit the writes that it made with `tx`, and return
        its result.

        If another client has changed a key that `do` read, nothing is written, and `do` is called
        again. It must therefore have no other side effects. Raises Busy if there is still a
        conflict when the client's timeout has passed.
        """
        patience = Patience(self._view)
        while True:
            transaction: AsyncTransaction[V] = AsyncTransaction(self._transport, self._view)
            try:
                result = await do(transaction, *args, **kwargs)
                if await transaction._finish():
                    return result
            except Compacted:
                pass  # the revision that it read was compacted in the meantime
            await self._transport.run(patience.pause())

    # --- watches and mirrors --------------------------------------------------------------------

    @overload
    def watch(
        self, key: Data, *, after: int | None = None, previous: bool = False
    ) -> AsyncWatch[Change[V]]: ...
    @overload
    def watch(
        self, *, prefix: Data = "", after: int | None = None, previous: bool = False
    ) -> AsyncWatch[Change[V]]: ...
    @overload
    def watch(
        self, *, start: Data, end: Data | None, after: int | None = None, previous: bool = False
    ) -> AsyncWatch[Change[V]]: ...
    def watch(
        self,
        key: Data | Missing = MISSING,
        *,
        prefix: Data | Missing = MISSING,
        start: Data | Missing = MISSING,
        end: Data | Missing | None = MISSING,
        after: int | None = None,
        previous: bool = False,
    ) -> AsyncWatch[Change[V]]:
        """Return an iterator over the changes of a key, of all keys with a `prefix`, of the keys
        from `start` up to `end`, or of all keys.

        It yields the changes from now on, or those after the revision `after`. With
        ``previous=True``, each change includes the entry before it. Iterating raises Compacted if
        the server no longer has all changes since `after`.
        """
        from kvorum.client.aio.changes import Changes
        from kvorum.client.aio.watch import AsyncWatch

        span = self._view.space.several(prefix, start, end, key)
        return AsyncWatch(
            Changes(self._transport, self._view, span, after=after, previous=previous)
        )

    def leaders(self, name: Data) -> AsyncWatch[Entry | None]:
        """Return an iterator over the leaders of an election. It yields the current leader's entry,
        then each new one, and None whenever there is no leader. The entry's value is what the
        leader passed to `lead`."""
        from kvorum.client.aio.leaders import Leaders
        from kvorum.client.aio.watch import AsyncWatch

        view = self._view.changed(model=bytes)
        return AsyncWatch(Leaders(self._transport, view, view.space.queue(name)))

    def mirror(
        self,
        *,
        prefix: Data = "",
        on_change: Callable[[Change[V]], object] | None = None,
        max_age: float | None = None,
        on_stale: Callable[[], object] | None = None,
        on_fresh: Callable[[], object] | None = None,
    ) -> AsyncHeld[AsyncMirror[V]]:
        """Keep a local copy of all keys with a `prefix`, or of all keys. It is updated
        automatically.

        `on_change` is called after each change. If the copy is older than `max_age` seconds, reads
        raise Stale; by default, there is no limit. `on_stale` is called when the copy becomes too
        old, and `on_fresh` when it is up to date again. These functions must return quickly, and
        must not wait for calls of this client.
        """
        from kvorum.client.aio.copy import Copy
        from kvorum.client.aio.handles import AsyncMirror
        from kvorum.client.aio.held import AsyncHeld
        from kvorum.client.aio.mirror import Following

        view, span = self._view, self._view.space.span(prefix=prefix)
        return AsyncHeld(
            self._transport,
            lambda transport: Following(
                Copy(transport, view, span),
                on_change,
                max_age=max_age,
                on_stale=on_stale,
                on_fresh=on_fresh,
            ),
            AsyncMirror,
        )

    # --- leases and locks -----------------------------------------------------------------------

    def announce(
        self, key: Data, value: V | str, *, ttl: int = 10
    ) -> AsyncHeld[AsyncAnnouncement[V]]:
        """Keep a key in the store while the ``async with`` block runs.

        If somebody deletes the key, or its lease expires during an outage, the client writes it
        again. If the program dies, the key is deleted after `ttl` seconds. To change the value,
        call `update` on the announcement, because `put` raises Refused for this key.
        """
        from kvorum.client.aio.handles import AsyncAnnouncement
        from kvorum.client.aio.held import AsyncHeld
        from kvorum.client.aio.holding import Announcing

        announcing = partial(Announcing, view=self._view, key=key, value=value, ttl=ttl)
        return AsyncHeld(self._transport, announcing, AsyncAnnouncement)

    def lease(
        self, *, ttl: int = 10, on_lost: Callable[[], object] | None = None
    ) -> AsyncHeld[Lease]:
        """Hold a lease, which is renewed automatically, while the ``async with`` block runs. Keys
        written with ``lease=`` are deleted at the end of the block, or `ttl` seconds after the
        program dies.

        `on_lost` is called if the lease is lost before the end.
        """
        from kvorum.client.aio.held import AsyncHeld, as_it_is
        from kvorum.client.aio.holding import Holding

        holding = partial(Holding, view=self._view, ttl=ttl)
        return AsyncHeld(self._transport, holding, as_it_is, on_lost)

    def lock(
        self,
        name: Data,
        *,
        ttl: int = 10,
        timeout: float | None = None,
        on_lost: Callable[[], object] | None = None,
    ) -> AsyncMutex:
        """Hold a lock while the ``async with`` block runs. Clients get it in the order in which
        they asked for it.

        By default, this waits indefinitely. With `timeout`, it raises Busy if the lock is not free
        within this many seconds; 0 tries once. If the program dies, the lock is released after
        `ttl` seconds. `on_lost` is called if the lock is lost before the end of the block.

        Raises Unavailable if no server responds at the start, or when `timeout` has passed. Apart
        from that, it keeps waiting through outages.

        A program that freezes for longer than `ttl` loses the lock, but does not notice until it
        continues. To prevent late writes, pass ``when=lock`` to `commit`, or have other stores
        reject an old ``lock.token``.

        `etcdctl lock` uses the same keys and respects these locks. Do not create other keys that
        start with the lock's name and a slash.
        """
        from kvorum.client.aio.holding import whoami

        return self.lead(name, value=whoami(), ttl=ttl, timeout=timeout, on_lost=on_lost)

    def lead(
        self,
        name: Data,
        *,
        value: Data = "",
        ttl: int = 10,
        timeout: float | None = None,
        on_lost: Callable[[], object] | None = None,
    ) -> AsyncMutex:
        """Lead an election while the ``async with`` block runs, after waiting for the current
        leader to finish. Other clients can read `value` with `leaders`.

        The other arguments, and the risk of late writes, are the same as for `lock`. `etcdctl
        elect` uses the same keys.
        """
        from kvorum.client.aio.held import AsyncMutex
        from kvorum.client.aio.holding import Place

        place = partial(Place, view=self._view, name=name, value=value, ttl=ttl, timeout=timeout)
        return AsyncMutex(self._transport, place, on_lost)

    # --- administration -------------------------------------------------------------------------

    @property
    def auth(self) -> AsyncAuth:
        """Users, roles and permissions."""
        return AsyncAuth(self._transport, self._view)

    @property
    def cluster(self) -> AsyncCluster:
        """The cluster's members and their maintenance."""
        return AsyncCluster(self._transport, self._view)
