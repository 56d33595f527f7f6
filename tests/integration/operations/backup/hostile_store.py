"""A bucket in memory, in place of the obstore library, and an event loop with a virtual clock."""

from __future__ import annotations

import asyncio
import random
import selectors
from collections import Counter
from collections.abc import AsyncIterator, Callable
from datetime import UTC, datetime
from types import SimpleNamespace
from typing import IO, Any, Final, NamedTuple

import obstore
import pytest

from kvorum._operations.backup.object_store import STALL_SECONDS

START_TIME: Final = 1_700_000_000
FAULTS: Final = ("lost responses", "throttling", "slow transfers", "hanging requests", "outage")


class _SkippingSelector(selectors.SelectSelector):
    now = 0.0

    def select(self, timeout: float | None = None) -> list[Any]:
        assert timeout is not None, "every task waits for another"
        self.now += timeout
        return []


class VirtualTimeLoop(asyncio.SelectorEventLoop):
    """Skips the time until its next timer, and does the work of threads at once."""

    def __init__(self) -> None:
        self.skipped = 0.0
        """Seconds that have passed without any timer, as while a machine is suspended."""
        self._clock = _SkippingSelector()
        super().__init__(self._clock)

    def time(self) -> float:
        return self._clock.now

    def unix_time(self) -> float:
        return START_TIME + self.skipped + self.time()

    def run_in_executor(self, executor: Any, func: Callable[..., Any], *args: Any) -> Any:
        future = self.create_future()
        try:
            future.set_result(func(*args))
        except Exception as error:
            future.set_exception(error)
        return future


class StoredObject(NamedTuple):
    data: bytes
    time: float


class HostileStore:
    """Its faults only affect the tasks of ``loop``, so other threads can see what it has."""

    def __init__(self, loop: VirtualTimeLoop, rng: random.Random) -> None:
        self.objects: dict[str, StoredObject] = {}
        self.faults = set[str]()
        self.refused_directory = "none"
        self.has_locks = rng.random() < 0.3
        """Whether uploads need a checksum, and nothing can be overwritten or deleted."""
        self.requests = Counter[str]()
        self.on_put: Callable[[str, bytes], None] = lambda name, data: None
        self.on_delete: Callable[[str], None] = lambda name: None
        self.violations: list[AssertionError] = []
        """The errors of these two, which a member would take for those of the store."""
        self._loop, self._rng = loop, rng

    def install(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr("obstore.store.from_url", lambda url, **config: config)
        for name in ("list_with_delimiter", "head", "put", "get", "get_range", "delete"):
            monkeypatch.setattr(obstore, f"{name}_async", getattr(self, f"_{name}"))
        monkeypatch.setattr(obstore, "list", self._list)

    def _strikes(self, fault: str, probability: float) -> bool:
        is_member = asyncio.get_running_loop() is self._loop
        return is_member and fault in self.faults and self._rng.random() < probability

    async def _receive(self, config: Any, method: str) -> None:
        self.requests[method] += 1
        if asyncio.get_running_loop() is self._loop:
            await asyncio.sleep(self._rng.uniform(0.005, 0.05))
        if self._strikes("outage", 1) or self._strikes("throttling", 0.3):
            raise OSError("<Message>Please reduce your request rate</Message>")
        if self._strikes("hanging requests", 0.1):
            if "read_timeout" not in config["client_options"]:
                await asyncio.Event().wait()
            await asyncio.sleep(STALL_SECONDS)
            raise OSError("kind: Timeout")

    def _notify(self, check: Callable[..., None], *arguments: Any) -> None:
        try:
            check(*arguments)
        except AssertionError as violation:
            self.violations.append(violation)

    def _respond(self) -> None:
        if self._strikes("lost responses", 0.3):
            raise ConnectionResetError("the connection was reset")

    async def _transfer(self, data: bytes) -> AsyncIterator[bytes]:
        is_slow, step = self._strikes("slow transfers", 0.3), len(data) // 5 + 1
        for start in range(0, len(data), step if is_slow else 5 * step):
            if is_slow:
                await asyncio.sleep(self._rng.uniform(0, STALL_SECONDS / 2))
            yield data[start : start + step] if is_slow else data

    def _find(self, name: str) -> bytes:
        if name not in self.objects:
            raise FileNotFoundError(name)
        return self.objects[name].data

    async def _list_with_delimiter(self, config: Any) -> dict[str, set[str]]:
        await self._receive(config, "list")
        return {"common_prefixes": {name.partition("/")[0] for name in self.objects}}

    async def _list(
        self, config: Any, prefix: str, offset: str | None, chunk_size: int
    ) -> AsyncIterator[list[dict[str, Any]]]:
        await self._receive(config, "list")
        self._respond()
        names = sorted(
            one for one in self.objects if one.startswith(prefix) and one > (offset or "")
        )
        yield [
            {"path": name, "size": len(data), "last_modified": datetime.fromtimestamp(time, UTC)}
            for name, (data, time) in zip(names, map(self.objects.__getitem__, names), strict=True)
        ]

    async def _head(self, config: Any, name: str) -> None:
        await self._receive(config, "head")
        self._find(name)

    async def _put(self, config: Any, name: str, file: IO[bytes], **_: int) -> None:
        await self._receive(config, "put")
        if self.has_locks and "checksum_algorithm" not in config:
            raise OSError("<Message>Content-MD5 OR x-amz-checksum- is required</Message>")
        if not self.has_locks and "checksum_algorithm" in config:
            raise OSError("<Message>A header is not implemented</Message>")
        if (self.has_locks and name in self.objects) or f"/{self.refused_directory}/" in name:
            raise PermissionError("<Message>Access Denied</Message>")
        data = file.read()
        file.seek(0)
        async for chunk in self._transfer(data):
            file.read(len(chunk))
        self._notify(self.on_put, name, data)
        self.objects[name] = StoredObject(data, self._loop.unix_time())
        self._respond()

    async def _get(self, config: Any, name: str, options: Any) -> Any:
        await self._receive(config, "get")
        data = self._find(name)

        async def stream(_: int) -> AsyncIterator[bytes]:
            async for chunk in self._transfer(data[slice(*options.get("range", (None,)))]):
                self._respond()
                yield chunk

        return SimpleNamespace(meta={"size": len(data)}, stream=stream)

    async def _get_range(self, config: Any, name: str, start: int, length: int) -> bytes:
        await self._receive(config, "get")
        return self._find(name)[start : start + length]

    async def _delete(self, config: Any, name: str) -> None:
        await self._receive(config, "delete")
        if not config.get("disable_bulk_delete"):
            raise OSError("<Message>Deleting several objects is not implemented</Message>")
        if self.has_locks:
            raise PermissionError("<Message>The object is locked</Message>")
        if name in self.objects:
            self._notify(self.on_delete, name)
            del self.objects[name]
        self._respond()
