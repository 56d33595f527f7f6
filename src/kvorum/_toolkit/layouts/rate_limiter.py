"""The keys of a rate limiter. Each one expires, except ``format``."""

from __future__ import annotations

from os import urandom
from typing import Final

from kvorum._toolkit.keys import Folder
from kvorum._toolkit.lowlevel import FORMAT_KEY, Scan
from kvorum.client import Key

MAX_CALLS_PER_VERSION: Final = 32
"""How many calls a process may add with one write of ``period``. This release adds one, but the
previous one adds up to this many."""
_MICROSECONDS: Final = 1_000_000


class RateLimiterKeys:
    def __init__(self, name: str) -> None:
        self.calls = Folder(f"{name}/calls/", "000[0-9a-f]{13}-[0-9a-f-]+")
        """One key for each call, named after its time. No lease's ID starts with a zero."""
        self.cancelled = Folder(f"{name}/calls-cancelled/", self.calls.shape)
        """Stops the request of the call with the same leaf, for as long as that would count."""
        self.line = f"{name}/calls-waiting"
        """The lock at which processes wait. ``waiting`` belongs to a queue of the same name."""
        self.period = Key(f"{name}/period")
        """Has the period in seconds, and is written with each call."""
        self.format = Key(f"{name}/{FORMAT_KEY}")

        self.numbered_calls = Folder(self.calls.prefix, "[0-9]{1,12}")
        """The calls in version 1 of the format. Their values are their times."""
        self.next_number = Key(f"{name}/next")
        """Was written with each numbered call."""
        self.copied = Key(f"{name}/copied")
        """Has the revision up to which the numbered calls have copies among ``calls``."""

    def make_call_key(self, time: float, suffix: str = "") -> str:
        return self.calls.make_key(f"{_format_time(time)}-{suffix or urandom(8).hex() + '-0'}")

    def get_cancelling_key(self, call_key: str) -> Key:
        return Key(self.cancelled.prefix + self.calls.get_leaf(call_key))

    def get_time(self, call_key: str) -> float:
        return int(self.calls.get_leaf(call_key).partition("-")[0], 16) / _MICROSECONDS

    def scan_calls(self, since: float, limit: int = 1, *, reverse: bool = False) -> Scan:
        """Return a read that counts the calls since a time, and gets the oldest ones."""
        prefix = self.calls.prefix
        start = prefix + _format_time(max(since, 0))
        return Scan(prefix, limit, start=start, end=f"{prefix}001", reverse=reverse)


def _format_time(time: float) -> str:
    return f"{int(time * _MICROSECONDS):016x}"
