"""How to wait for a store that does not respond, or has no space."""

from __future__ import annotations

from asyncio import sleep
from collections.abc import Awaitable, Callable
from math import inf
from time import monotonic
from typing import TypeVar

from kvorum.client import Error, Lease, LeaseLost, OutcomeUnknown, Unavailable
from kvorum.client.backoff import OutageBackoff
from kvorum.client.errors import convert_error

T = TypeVar("T")


async def keep_trying(
    attempt: Callable[[], Awaitable[T]],
    description: str,
    *,
    deadline: float | None = None,
    lease: Lease | None = None,
    also: tuple[type[Error], ...] = (),
) -> T:
    """Repeat an attempt while it raises Unavailable, OutcomeUnknown or one of ``also``, but not a
    subclass. Repeating it must do no harm. ``description`` names the waiter in the log.

    Raises LeaseLost when ``lease`` ends, and Unavailable at the ``deadline`` on the monotonic
    clock. If an attempt may have taken effect, the latter and any other error of the client become
    OutcomeUnknown, unless there is a lease, which the attempt must then depend on.
    """
    backoff = OutageBackoff(description)
    may_have_acted = False
    while True:
        try:
            result = await attempt()
        except Error as error:
            may_have_acted |= isinstance(error, OutcomeUnknown) and lease is None
            if type(error) not in (Unavailable, OutcomeUnknown, *also):
                if may_have_acted and not isinstance(error, OutcomeUnknown):
                    raise convert_error(error, OutcomeUnknown) from None
                raise
            if lease is not None and not lease.held:
                raise LeaseLost(f"the lease for {description} was lost") from None
            if (remaining := (deadline or inf) - monotonic()) > 0:
                await sleep(min(backoff.next_delay(error), remaining))
            if monotonic() >= (deadline or inf):
                failure = Unavailable if isinstance(error, OutcomeUnknown) else type(error)
                raise convert_error(error, OutcomeUnknown if may_have_acted else failure) from None
        else:
            backoff.reset()
            return result
