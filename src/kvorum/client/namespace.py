"""Translates between the client's keys and the server's, which are bytes."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from kvorum._common.key_ranges import get_prefix_range_end

if TYPE_CHECKING:
    from kvorum.client.results import (
        StrOrBytes,  # only for types: importing dataclasses takes 10 ms
    )


class OmittedArgumentType:
    """The type of arguments that were not passed, where None has a meaning."""


MISSING: Final = OmittedArgumentType()
_MIN_KEY: Final = b"\0"
"""The lowest possible key, because etcd does not allow an empty one."""
_UNBOUNDED_END: Final = b"\0"
"""As the end of a range, this means that there is no upper limit."""

RequestRange = tuple[bytes, bytes]
"""A key and the end of its range, as in etcd's requests."""


def key_to_bytes(data: StrOrBytes) -> bytes:
    """Return a key, or a part of one, as bytes. Raises TypeError if it is not text or bytes."""
    try:
        return data if isinstance(data, bytes) else data.encode("utf-8", "surrogateescape")
    except AttributeError:
        raise TypeError(f"a key must be text or bytes, not {data!r}") from None


def key_to_str(raw: bytes) -> str:
    """Return a key as text."""
    return raw.decode("utf-8", "surrogateescape")


class KeyNamespace:
    """The keys that a client can see: all of them, or those with a prefix, which the client leaves
    out."""

    __slots__ = ("_prefix_length", "prefix")

    def __init__(self, prefix: bytes = b"") -> None:
        self.prefix = prefix
        self._prefix_length = len(prefix)

    def to_client_key(self, raw: bytes) -> str:
        """Return the client's name for one of the server's keys."""
        return raw[self._prefix_length :].decode("utf-8", "surrogateescape")

    def to_server_key(self, key: StrOrBytes) -> bytes:
        """Return the server's key for one of the client's. Raises ValueError if it is empty."""
        raw = key.encode("utf-8", "surrogateescape") if type(key) is str else key_to_bytes(key)
        if not raw:
            raise ValueError("a key must not be empty")
        return self.prefix + raw

    def resolve_range(
        self,
        key: StrOrBytes | None = None,
        prefix: StrOrBytes | None = None,
        start: StrOrBytes | None = None,
        end: StrOrBytes | OmittedArgumentType | None = MISSING,
    ) -> RequestRange:
        """Return the range that the arguments select: a single key, a ``prefix``, or ``start`` and
        ``end``. Raises TypeError for any other combination."""
        if key is not None and prefix is None and start is None and end is MISSING:
            return self.to_server_key(key), b""
        bounded = start is not None or not isinstance(end, OmittedArgumentType)
        if key is not None or (prefix is not None) == bounded:
            raise TypeError("pass a key, prefix=, or start= and end=")
        if prefix is not None:
            full_prefix = self.prefix + key_to_bytes(prefix)
            return full_prefix or _MIN_KEY, get_prefix_range_end(full_prefix)
        if start is None or isinstance(end, OmittedArgumentType):
            raise TypeError(
                "pass both start= and end=; end=None means that there is no upper limit"
            )
        return self._resolve_bounds(key_to_bytes(start), end)

    def _resolve_bounds(self, start: bytes, end: StrOrBytes | None) -> RequestRange:
        if end is None:
            return self.prefix + start or _MIN_KEY, get_prefix_range_end(self.prefix)
        raw_end = key_to_bytes(end)
        # In etcd, an empty end selects only the key ``start``, and a zero byte means that there is
        # no upper limit, so a delete would continue to the last key.
        if not raw_end or (raw_end == _UNBOUNDED_END and not self.prefix):
            raise ValueError("this end= excludes every key; for no upper limit, use end=None")
        return self.prefix + start or _MIN_KEY, self.prefix + raw_end

    def resolve_range_or_all(
        self,
        prefix: StrOrBytes | OmittedArgumentType | None,
        start: StrOrBytes | OmittedArgumentType | None,
        end: StrOrBytes | OmittedArgumentType | None,
        key: StrOrBytes | OmittedArgumentType | None = MISSING,
    ) -> RequestRange:
        """Like `resolve_range`, for calls that select all keys by default. Passing None as a name
        raises
        TypeError: it is probably a mistake, and does not mean all keys."""
        if key is prefix is start is end is MISSING:
            prefix = b""
        return self.resolve_range(_omit(key), _omit(prefix), _omit(start), end)

    def lock_queue_range(self, name: StrOrBytes) -> RequestRange:
        """Return the range of keys in which clients queue for a lock or an election."""
        prefix = self.to_server_key(name) + b"/"
        return prefix, get_prefix_range_end(prefix)


def _omit(argument: StrOrBytes | OmittedArgumentType | None) -> StrOrBytes | None:
    return None if isinstance(argument, OmittedArgumentType) else argument
