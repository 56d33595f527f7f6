"""What Kvorum's other packages need from a client, besides its public interface.

Applications must not use this module, because it can change in any release.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Final, TypeVar

from kvorum.client.operations.kv import SessionWithOptions
from kvorum.client.session import SharedConnectionState
from kvorum.client.settings import DEFAULT_TIMEOUT_SECONDS, resolve_settings

if TYPE_CHECKING:
    from google.protobuf.message import Message

    from kvorum.client.aio.client import AsyncClient
    from kvorum.client.aio.keeper import Resource
    from kvorum.client.blocking.background_runner import BackgroundRunner
    from kvorum.client.blocking.client import Client
    from kvorum.client.blocking.transport import Transport
    from kvorum.client.plan import Plan
    from kvorum.client.rpc_methods import RpcMethod
    from kvorum.client.shared_records import SharedRead

C = TypeVar("C", bound="Client[Any] | AsyncClient[Any]")
M = TypeVar("M")

_NO_ENDPOINT: Final = "127.0.0.1:0"
"""Stands in for the servers until they are known."""


def send(db: Client[Any], method: RpcMethod[M], request: Message) -> M:
    """Send a raw request, with the client's retries and timeout. Raises the client's errors."""
    return db._transport.run(db._view.call(method, request))


def run_plan(db: Client[Any], plan: Plan[M]) -> M:
    """Carry out steps that blocking and async callers share."""
    return db._transport.run(plan)


async def run_plan_async(db: AsyncClient[Any], plan: Plan[M]) -> M:
    """Like `run_plan`."""
    return await db._transport.run(plan)


def read_shared(db: Client[Any], keys: Sequence[bytes]) -> SharedRead | None:
    """Return the records of the server's keys, or None if they need a request."""
    transport = db._transport
    if transport.can_read_at_once():
        return transport.session.read_shared(keys)
    return transport.run(transport.session.plan_shared_read(keys))


def get_view(db: Client[Any] | AsyncClient[Any]) -> SessionWithOptions:
    """Return the client's options and its session."""
    return db._view


def get_transport(db: Client[Any]) -> Transport:
    return db._transport


def derive(db: C, **options: object) -> C:
    """Return a client on the same connections, with other attributes of `SessionWithOptions`, such
    as a deadline."""
    derived: Any = db._derive(**options)
    return derived  # type: ignore[no-any-return]


def create_client(kind: type[C], view: SessionWithOptions, transport: Any) -> C:
    """Return a client with its own connections. ``transport`` must be of the client's form, and
    have the view's session."""
    client: C = object.__new__(kind)
    client._view, client._transport = view, transport
    return client


def create_unconnected_view() -> SessionWithOptions:
    """Return the view for a client whose servers are passed to ``view.session.connect`` later."""
    settings = resolve_settings(
        (_NO_ENDPOINT,), (None, None), (None, None, None), tls=None, timeout=DEFAULT_TIMEOUT_SECONDS
    )
    return SessionWithOptions(SharedConnectionState(settings))


def is_closed(db: Client[Any]) -> bool:
    """Return whether the client's connections have been closed."""
    return db._transport._closed


def get_background(db: Client[Any]) -> BackgroundRunner:
    """Return the thread that runs what the client holds in this process."""
    return db._transport.background


def manage_resource(
    db: Client[Any] | AsyncClient[Any],
    kind: Callable[..., M],
    factory: Callable[[Any], Resource[Any]],
    wrap: Callable[[Any, Any], object],
) -> M:
    """Return a `ManagedResource` of this kind, which runs a resource in the background."""
    return kind(db._transport, factory, wrap)
