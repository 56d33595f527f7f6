"""What recipes and integrations may use of the client, besides its public names."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

from kvorum.client import AsyncClient, Client, Lease
from kvorum.client.backoff import MAX_RETRY_DELAY_SECONDS, get_retry_delay
from kvorum.client.blocking.forms import contextmanager
from kvorum.client.blocking.transport import Transport
from kvorum.client.errors import convert_error
from kvorum.client.format_marker import FORMAT_KEY, LaterFormat, refuse_if_later
from kvorum.client.internal import (
    create_client,
    derive,
    get_background,
    get_view,
    is_closed,
    run_plan,
    run_plan_async,
)
from kvorum.client.lock_keys import get_host_and_pid
from kvorum.client.operations.batches import Batches, is_oversized
from kvorum.client.plan import Plan
from kvorum.client.results import V, V_co
from kvorum.client.stored_json import parse_json
from kvorum.client.txn_ops import IsEmpty, Scan, Touch
from kvorum.client.validation import (
    INT64_MIN,
    check_callback,
    check_int,
    check_nonempty_str,
    check_seconds,
)

__all__ = [
    "FORMAT_KEY",
    "INT64_MIN",
    "MAX_RETRY_DELAY_SECONDS",
    "Batches",
    "IsEmpty",
    "LaterFormat",
    "Scan",
    "Touch",
    "V",
    "V_co",
    "check_callback",
    "check_int",
    "check_nonempty_str",
    "check_seconds",
    "contextmanager",
    "convert_error",
    "derive",
    "get_background",
    "get_host_and_pid",
    "get_retry_delay",
    "get_view",
    "has_reported_loss",
    "is_closed",
    "is_oversized",
    "lend",
    "mark_own_keys_deleted",
    "open_copy",
    "parse_json",
    "refuse_if_later",
    "run",
    "run_async",
    "to_async",
]

T = TypeVar("T")


def run(db: Client[Any], make_plan: Callable[..., Plan[T]], *arguments: object) -> T:
    """Carry out one of the toolkit's plans, which gets the client's view and these arguments."""
    return run_plan(db, make_plan(get_view(db), *arguments))


async def run_async(
    db: AsyncClient[Any], make_plan: Callable[..., Plan[T]], *arguments: object
) -> T:
    """Like `run`."""
    return await run_plan_async(db, make_plan(get_view(db), *arguments))


def open_copy(db: Client[Any] | AsyncClient[Any]) -> Client:
    """Return an untyped client with the same servers and credentials, and its own connections."""
    view = get_view(db).replace(model=bytes, serializable=False)
    return create_client(Client, view, Transport(view.session))


def to_async(db: Client) -> AsyncClient:
    """Return a client for code that runs in the background thread of ``db``."""
    return create_client(AsyncClient, get_view(db), get_background(db).transport)


def has_reported_loss(lease: Lease) -> bool:
    """Whether the application has learned that the lease is lost, and may have stopped early."""
    return lease._has_reported_loss


def lend(lease: Lease) -> Lease:
    """Return a recipe's lease for the application, which may attach keys to it."""
    lease._is_lent = True
    return lease


def mark_own_keys_deleted(lease: Lease) -> None:
    """Unless the lease was lent, it then has no keys, and its release need not be waited for."""
    lease._is_empty = not lease._is_lent
