"""Replaces the system's resolver for names that end in ``.test``."""

from __future__ import annotations

import os
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from kvorum._wire.net import lookup

_SITE_CUSTOMIZE = """
import os, socket, time

def getaddrinfo(host, *args, real=socket.getaddrinfo, **kwargs):
    if os.fsdecode(host).endswith(".test"):
        time.sleep(3600 if os.fsdecode(host) == "dead.test" else float(os.environ["DNS_DELAY"]))
        host = "127.0.0.1"
    return real(host, *args, **kwargs)

socket.getaddrinfo = getaddrinfo
"""


def make_slow_dns_env(directory: Path, seconds: float) -> dict[str, str]:
    """Return variables for a Python process in which the names take this long to resolve to
    127.0.0.1. The lookup of ``dead.test`` never ends."""
    (directory / "sitecustomize.py").write_text(_SITE_CUSTOMIZE)
    return {"PYTHONPATH": str(directory), "DNS_DELAY": str(seconds)}


class ManualResolver:
    """A resolver whose lookups block until the test calls `respond`."""

    def __init__(self) -> None:
        self.queries: list[str] = []
        self._ips: dict[str, str | None] = {}
        self._changed = threading.Condition()
        self._real = socket.getaddrinfo

    def respond(self, name: str, ip: str | None = "127.0.0.1") -> None:
        """Finish current and future lookups of this name. If ``ip`` is None, they fail."""
        with self._changed:
            self._ips[name] = ip
            self._changed.notify_all()

    def stall(self, name: str) -> None:
        del self._ips[name]

    def getaddrinfo(self, host: Any, *args: Any, **kwargs: Any) -> Any:
        if (name := os.fsdecode(host)).endswith(".test"):
            with self._changed:
                self.queries.append(name)
                self._changed.wait_for(lambda: name in self._ips, timeout=60)
                host = self._ips.get(name)
            if host is None:
                raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return self._real(host, *args, **kwargs)


@contextmanager
def patch_resolver() -> Iterator[ManualResolver]:
    """Use a `ManualResolver` in this process. All lookups count as slow."""
    resolver = ManualResolver()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(socket, "getaddrinfo", resolver.getaddrinfo)
        patch.setattr(lookup, "SLOW_LOOKUP_SECONDS", 0)
        try:
            yield resolver
        finally:
            for started in list(lookup._latest().values()):
                resolver.respond(started.host, None)
                started.wait()
            lookup._latest().clear()
