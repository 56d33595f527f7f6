"""Samples that consist of keys. Each has ``keys.json``, a list of `StoredKey`."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

from harness.stored_samples import unpack_sample
from kvorum import Client
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client.internal import send
from kvorum.client.rpc_methods import TIME_TO_LIVE

_DAY_SECONDS = 86_400
_MAX_TTL = 1 << 31
_VARIABLE = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}|[0-9a-f]{8,}|\d+")


class StoredKey(NamedTuple):
    key: str
    value: str
    """Decoded as Latin-1, so that any bytes fit into JSON."""
    version: int
    ttl: int


class Sample(NamedTuple):
    keys: list[StoredKey]
    expected: Any
    now: float
    """A moment soon after it was written, in seconds since 1970."""

    @classmethod
    def unpack(cls, name: str, directory: Path) -> Sample:
        details = unpack_sample(name, directory)
        keys = [StoredKey(**one) for one in json.loads((directory / "keys.json").read_text())]
        return cls(keys, details["expected"], details["now"])

    def load(self, db: Client) -> None:
        """Write the keys that are left once the writer's own leases have expired."""
        for key, value, version, ttl in self.keys:
            if not 0 < ttl < _DAY_SECONDS:
                for _ in range(version):  # queues, chords and the cache count with versions
                    db.put(key, value.encode("latin-1"), ttl=min(ttl, _MAX_TTL) or None)


def dump_keys(db: Client) -> list[StoredKey]:
    def get_ttl(lease: int) -> int:
        request = pb.LeaseTimeToLiveRequest(ID=lease)
        return lease and max(send(db, TIME_TO_LIVE, request).grantedTTL, 1)

    return [
        StoredKey(entry.key, entry.raw.decode("latin-1"), entry.version, get_ttl(entry.lease))
        for entry in sorted(db.range(), key=lambda entry: entry.mod_revision)
    ]


def list_shapes(keys: Iterable[StoredKey]) -> set[tuple[str, bool, str]]:
    """Return each kind of key, whether it has a lease, and each kind of field in its value. Only
    their writers read receipts, and every release works with a fence that expires."""
    return {
        (_describe_key(one.key), bool(one.ttl) and not one.key.endswith("/fence"), field)
        for one in keys
        if not one.key.endswith("-receipt")
        for field in _describe_value(one)
    }


def _describe_key(key: str) -> str:
    """Tickets move while they are dumped, so this ignores their queue and their time's sign."""
    return _VARIABLE.sub("N", key.replace("/later", "/celery").replace(".-", "."))


def _describe_value(stored: StoredKey) -> Iterator[str]:
    if stored.key.startswith("celery/results/") or "parts/" in stored.key:
        yield "the application's data"
    elif stored.key.startswith("django/cache/entries/"):
        yield f"version {ord(stored.value[0])}"  # test_django_cache.py checks the other bytes
    else:
        lines = stored.value.split("\n")
        for line in lines[:1] if stored.key.startswith("celery/bodies/") else lines:
            if line.startswith("{"):
                yield from json.loads(line)
            else:
                yield _VARIABLE.sub("N", re.sub(r"\.\d{6}\+", "+", line))
