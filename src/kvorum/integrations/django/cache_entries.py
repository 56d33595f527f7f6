"""How the value of an entry is stored. For its key, see `kvorum._toolkit.layouts.cache`."""

from __future__ import annotations

import pickle
import struct
import time
from math import ceil
from secrets import token_bytes
from typing import Any, Final, NamedTuple

from kvorum._common.stored_formats import DJANGO_CACHE
from kvorum._toolkit import large_values
from kvorum._toolkit.cache_space import Footprint, Kind
from kvorum._toolkit.lowlevel import LaterFormat
from kvorum.client import InvalidValue

_VERSION: Final = DJANGO_CACHE.version
_WRITE_ID_BYTES: Final = 8
_HEADER: Final = struct.Struct(f">Bd{_WRITE_ID_BYTES}sqq")
"""The version, and the fields of a `Record` before its body."""
_PICKLE_PROTOCOL: Final = 5
"""Fixed, so that processes with different versions of Python can share a cache."""
_MAX_STEP: Final = (1 << 63) - 1
PAGE: Final = -1
THROTTLE: Final = -2
"""As ``since``, these *marks* give an entry its class whatever its size."""
_KINDS_BY_MARK: Final = {PAGE: Kind.LARGE, THROTTLE: Kind.SMALL}
_PAGE_KEYS: Final = ("views.decorators.cache.", "template.cache.")
"""Django stores a tiny entry for each cached URL. If those counted as small, any visitor could use
up the space that is reserved for rate limits."""
_THROTTLE_KEYS: Final = ("throttle_", "allauth:rl:")
"""Django REST framework and allauth store the time of each request, so these entries grow."""
_MIN_LEASE_SECONDS: Final = 4
_MAX_LEASE_SECONDS: Final = 1 << 31
"""An entry that lives for longer than these 68 years gets no lease."""


class Record(NamedTuple):
    """The stored form of an entry."""

    deadline: float
    """When it expires, in seconds since 1970, or infinity. Its lease only frees the space, because
    leases are shared, and start over when the cluster elects a leader."""
    write_id: bytes
    """Random, so that a writer whose response was lost can recognize its own write."""
    step: int
    """Unless this is 0, the entry is a counter, and each write of its key after the version
    ``since`` adds this much. Such writes keep the record, so they do not conflict."""
    since: int
    """Without a step, this is either a mark or means nothing."""
    body: bytes
    """The pickled value, or the head of a large one."""

    @classmethod
    def create(cls, deadline: float, body: bytes, step: int = 0, since: int = 0) -> Record:
        return cls(deadline, token_bytes(_WRITE_ID_BYTES), step, since, body)

    @classmethod
    def parse(cls, raw: bytes) -> Record:
        """Raises InvalidRequest if it is from a later release, and InvalidValue."""
        if len(raw) >= _HEADER.size and raw[0] > _VERSION:
            raise LaterFormat.of("an entry of the cache")
        if len(raw) < _HEADER.size or raw[0] != _VERSION:
            raise InvalidValue("a cache entry has an unknown format: call cache.clear()")
        _, deadline, write_id, step, since = _HEADER.unpack_from(raw)
        return cls(deadline, write_id, step, since, raw[_HEADER.size :])

    @property
    def footprint(self) -> Footprint:
        return Footprint.of(large_values.get_size(self.body), _KINDS_BY_MARK.get(self.since))

    @property
    def mark(self) -> int:
        return self.since if self.since in _KINDS_BY_MARK else 0

    def encode(self) -> bytes:
        header = _HEADER.pack(_VERSION, self.deadline, self.write_id, self.step, self.since)
        return header + self.body

    def get_body(self, version: int) -> bytes:
        """Return the body with the steps up to this version of the key."""
        if not self.step:
            return self.body
        return encode_value(decode_value(self.body) + self.step * (version - self.since))


def choose_mark(key: object) -> int:
    """Return the mark for an application's key, or 0."""
    if not isinstance(key, str):
        return 0
    if key.startswith(_PAGE_KEYS):
        return PAGE
    return THROTTLE if key.startswith(_THROTTLE_KEYS) else 0


def get_current_body(raw: bytes, version: int) -> bytes | None:
    """Return the body of a stored record, or None if it has expired. Most need no `Record`."""
    if len(raw) >= _HEADER.size:
        format_version, deadline, _, step, _ = _HEADER.unpack_from(raw)
        if format_version == _VERSION and not step:
            return None if has_passed(deadline) else raw[_HEADER.size :]
    record = Record.parse(raw)
    return None if has_passed(record.deadline) else record.get_body(version)


def describe(raw: bytes) -> Footprint | None:
    """Return None for a stored entry that this release cannot read."""
    try:
        return Record.parse(raw).footprint
    except (LaterFormat, InvalidValue):
        return None


def encode_value(value: object) -> bytes:
    return pickle.dumps(value, _PICKLE_PROTOCOL)


def decode_value(raw: bytes) -> Any:
    return pickle.loads(raw)


def is_step(number: object) -> bool:
    """Whether a number can be the value or the step of a counter."""
    return type(number) is int and abs(number) <= _MAX_STEP


def has_passed(deadline: float) -> bool:
    return deadline <= time.time()


def choose_lease_ttl(deadline: float) -> int | None:
    """Round the remaining time up by at most a quarter. Each distinct TTL needs its own leases,
    which would cost a request per entry if the application's timeouts are random."""
    if (seconds := deadline - time.time()) > _MAX_LEASE_SECONDS:
        return None
    ttl = ceil(max(seconds, _MIN_LEASE_SECONDS))
    step = 1 << (ttl.bit_length() - 3)
    return ceil(ttl / step) * step
