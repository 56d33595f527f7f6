"""Tests for waiting for a future without being able to cancel it."""

from __future__ import annotations

import asyncio
import gc

import pytest

from harness.async_runner import async_test
from kvorum._common.futures import shield


@async_test
async def test_canceled_waiter_leaves_the_result_to_others() -> None:
    future = asyncio.get_running_loop().create_future()
    canceled, waiting = shield(future), shield(future)
    canceled.cancel()
    await asyncio.sleep(0)
    future.set_result(7)
    assert await waiting == await shield(future) == 7


@async_test
async def test_canceled_future_cancels_its_waiters() -> None:
    future = asyncio.get_running_loop().create_future()
    waiter = shield(future)
    future.cancel()
    await asyncio.sleep(0)
    assert waiter.cancelled()


@pytest.mark.parametrize("is_handled", [True, False])
@async_test
async def test_error_after_cancellation_is_only_logged_if_unhandled(is_handled: bool) -> None:
    loop, logged = asyncio.get_running_loop(), []
    loop.set_exception_handler(lambda _, context: logged.append(str(context["exception"])))
    future = loop.create_future()
    shield(future).cancel()
    await asyncio.sleep(0)
    loop.call_soon(future.set_exception, OSError("failed"))
    if is_handled:
        with pytest.raises(OSError, match="failed"):
            await shield(future)
    del future
    await asyncio.sleep(0)
    gc.collect()
    assert logged == ([] if is_handled else ["failed"])
