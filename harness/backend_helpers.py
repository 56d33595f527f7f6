"""Helpers for running a storage backend without a server, and for inspecting its database
afterward."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

from kvorum._member.backend import Backend
from kvorum._member.backend.observer import NullObserver

COMMIT_FAILPOINTS = [
    "commitBeforePreCommitHook",
    "commitAfterPreCommitHook",
    "beforeWritebackBuf",
    "afterWritebackBuf",
    "beforeStartDBTxn",
    "afterStartDBTxn",
    "beforeCommit",
    "afterCommit",
]
"""Failpoints on the commit path."""


def run_with_backend(
    path: Path, scenario: Callable[[Backend], Awaitable[None]], **options: Any
) -> None:
    async def run_scenario() -> None:
        backend = Backend(path / "kvorum.mdb", loop=asyncio.get_running_loop(), **options)
        try:
            await scenario(backend)
        finally:
            backend.close()

    asyncio.run(run_scenario())


def observe_backend(backend: Backend, **methods: Callable[..., object]) -> None:
    """Give a backend an observer with these methods. Its others do nothing."""
    backend.observer = NullObserver()
    vars(backend.observer).update(methods)


def read_meta_bucket(path: Path) -> dict[bytes, bytes]:
    """Return the on-disk contents of the ``meta`` bucket."""
    backend = Backend(path / "kvorum.mdb")
    content = dict(backend.range("meta", b"", None))
    backend.close()
    return content
