"""Tells reads from memory from requests. Programs import this as ``probes``."""

import time
from contextlib import contextmanager
from zlib import crc32

from kvorum.client.session import SharedConnectionState

_HANG_SECONDS = 60


@contextmanager
def record_requests():
    """Provide a list that gets the method of each request of this process."""
    call, methods = SharedConnectionState.call, []

    def record(self, method, *arguments, **options):
        methods.append(method)
        return call(self, method, *arguments, **options)

    SharedConnectionState.call = record
    try:
        yield methods
    finally:
        SharedConnectionState.call = call


def from_memory(read, *arguments):
    """Repeat a read until it needs no request, and return that result."""
    deadline = time.monotonic() + _HANG_SECONDS
    while time.monotonic() < deadline:
        with record_requests() as requests:
            result = read(*arguments)
        if not requests:
            return result
        time.sleep(0.005)
    raise AssertionError("each read needs a request")


def summarize(entry):
    """Return a number that stands for all fields of an entry, or 0 for a missing key."""
    if entry is None:
        return 0
    fields = entry.key, entry.create_revision, entry.version, entry.lease
    return entry.mod_revision << 32 | crc32(entry.raw, crc32(repr(fields).encode()))
