"""Waits for a future that must outlive the task that waits for it."""

from __future__ import annotations

import asyncio
from typing import TypeVar

T = TypeVar("T")


def shield(future: asyncio.Future[T]) -> asyncio.Future[T]:
    """Return a future with the same outcome, which can be canceled without canceling ``future``.

    Since Python 3.14, `asyncio.shield` logs every error that follows a cancellation, even if the
    future's owner or another waiter handles it. With this function, asyncio only logs an error that
    nobody retrieves.
    """
    if future.done():
        return future
    waiter: asyncio.Future[T] = future.get_loop().create_future()

    def copy_outcome(_: object) -> None:
        if future.cancelled():
            waiter.cancel()
            return
        error = future.exception()
        if waiter.done():
            return
        if error is None:
            waiter.set_result(future.result())
        else:
            waiter.set_exception(error)

    future.add_done_callback(copy_outcome)
    waiter.add_done_callback(lambda _: future.remove_done_callback(copy_outcome))
    return waiter
