"""Rate limits that apply to several processes together."""

from __future__ import annotations

from math import ceil
from time import time
from typing import Any

from kvorum.client import AsyncClient, Get, Key, LeaseLost, OutcomeUnknown, Put, Unavailable
from kvorum.client.validation import check_int, check_nonempty_str, check_seconds
from kvorum.recipes.aio.call_context import RecipeCallContext, check_client_type


class AsyncRateLimiter:
    """Allows at most `limit` calls of `wait` in any period of `per` seconds, for all processes
    together.
    ::

        mails = AsyncRateLimiter(db, "mails", limit=100, per=3600)
        await mails.wait()
        send()

    The calls may come in a burst, and waiting processes are served in no particular order. A call
    counts from the moment when its request is sent, so a slow response shortens the gap to later
    calls. If a response is lost, that attempt may count without being used.

    Each process applies its own `limit` to the calls of all processes, so you can change it at any
    time. All processes must use the same `per`. The hosts' clocks must agree, because a clock
    that is a second off can shorten the period by a second. Each call needs three requests and
    leaves a key for `per` seconds, so the limiter is made for up to a few hundred calls per second.
    Do not create other keys that start with ``name + "/"``.
    """

    def __init__(self, db: AsyncClient[Any], name: str, limit: int, *, per: float) -> None:
        self._db = check_client_type(db)
        self._name = check_nonempty_str("name", name)
        self._limit = check_int("limit", limit, 1)
        self._period = check_seconds("per", per, positive=True)

    async def wait(self, *, timeout: float | None = None) -> None:  # noqa: ASYNC109
        """Wait until the limit allows one more call, even through outages, and count that call.

        Raises WaitTimeout, which is a TimeoutError, if that does not happen within `timeout`
        seconds. By default, this waits indefinitely; 0 checks once.
        """
        context = RecipeCallContext(self._db, f"the rate limit {self._name!r}", timeout)
        # Calls are numbered, and each has a key with its time. This key holds the next number.
        counter_key = Key(f"{self._name}/next")
        ttl = ceil(self._period)
        while True:
            counter = (await context.commit(Get(counter_key))).found.get(counter_key)
            number = int(counter.value) if counter else 0
            slot_key = f"{self._name}/calls/{number - self._limit}"
            unchanged = counter or counter_key.missing
            # This call is allowed if the one ``limit`` calls ago is old enough, or does not exist.
            result = await context.commit(Get(slot_key), when=unchanged)
            oldest = result.found.get(slot_key)
            now = time()
            if oldest and (delay := float(oldest.value) + self._period - now) > 0:
                # If the writer's clock is far ahead, the slot expires before that time.
                await context.sleep_within_deadline(min(delay, self._period))
                continue
            try:
                if result and await context.db.commit(
                    Put(f"{self._name}/calls/{number}", repr(now), ttl=ttl),
                    Put(counter_key, str(number + 1), ttl=ttl),
                    when=unchanged,
                ):
                    return
            except LeaseLost:
                continue  # the request took so long that the slot's lease has expired
            except (Unavailable, OutcomeUnknown) as error:
                await context.wait_before_retry(error)
            else:
                await context.back_off()
