"""Waits for the lookups of `lookup` on an event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from typing import Final

from kvorum._wire.net.lookup import Address, Lookup, start_lookup

_NEXT_LOOKUP_DELAY_SECONDS: Final = 0.05
"""How long `has_matching_lookup` waits for one lookup before it also starts the next."""


async def resolve_host(host: str, port: int) -> list[Address]:
    """Return a host's addresses. Raises OSError. If this is canceled, the lookup continues."""
    lookup = start_lookup(host)
    await _wait_for_first([lookup])
    return lookup.get_addresses(port)


async def wait_for_any_host(hosts: Iterable[str]) -> None:
    """Wait until one of the hosts is resolved, or all lookups have failed.

    Call this before attempts that are not retried, so that slow name servers do not make all hosts
    look down. A dead name causes no delay as long as another one works.
    """
    lookups = [start_lookup(host) for host in hosts]
    for lookup in lookups:
        lookup.expects_retry = True
    while lookups and not any(lookup.results for lookup in lookups):
        await _wait_for_first(lookups)
        lookups = [lookup for lookup in lookups if lookup.results or not lookup.is_done]


async def has_matching_lookup(lookups: Iterable[Lookup], matches: Callable[[Lookup], bool]) -> bool:
    """Whether one of the lookups matches once it is done. If ``lookups`` starts them lazily, each
    one only runs if those before it are slow or do not match."""
    remaining, pending = iter(lookups), set[Lookup]()
    while (started := next(remaining, None)) or pending:
        if started:
            pending.add(started)
        with suppress(TimeoutError):
            async with asyncio.timeout(_NEXT_LOOKUP_DELAY_SECONDS if started else None):
                await _wait_for_first(pending)
        done = {lookup for lookup in pending if lookup.is_done}
        if any(map(matches, done)):
            return True
        pending -= done
    return False


async def _wait_for_first(lookups: Collection[Lookup]) -> None:
    loop, finished = asyncio.get_running_loop(), asyncio.Event()

    def wake() -> None:
        with suppress(RuntimeError):  # the loop has been closed
            loop.call_soon_threadsafe(finished.set)

    try:
        for lookup in lookups:
            lookup.on_done.add(wake)
        if not any(lookup.is_done for lookup in lookups):
            await finished.wait()
    finally:
        for lookup in lookups:
            lookup.on_done.discard(wake)
