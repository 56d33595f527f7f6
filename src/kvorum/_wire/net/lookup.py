"""Looks up host names with the system's resolver, which can be slower than an attempt to connect.

A process has one lookup per name at a time. It outlives the attempt that started it, so a retry
joins it. Each lookup has its own daemon thread: in a pool, dead names would delay the others, and
the exit of the process. There is no shared lock, which a fork or an interrupt could leave locked.

The blocking client uses this module, so it does not import asyncio. See `async_lookup` for that.

If a lookup was slow and an attempt has failed, retries may use the result for
`RETRY_WINDOW_SECONDS`. Fast and failed lookups are never reused. A peer whose certificate can only
be checked after a slow lookup may still respond too late, and then counts as down for the checks at
startup.
"""

from __future__ import annotations

import logging
import socket
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from time import monotonic
from typing import Any, Final, TypeAlias

from kvorum._common.per_process import PerProcess
from kvorum._wire.net.urls import encode_host_for_lookup

SLOW_LOOKUP_SECONDS: Final = 0.5
"""Lookups that take this long count as slow. It is half of the shortest timeout for connecting."""
RETRY_WINDOW_SECONDS: Final = 15.0
"""How long retries can use a result that came too late for an attempt. This is enough for a client
to try six other members first."""

Address: TypeAlias = tuple[int, Any]
"""An address family, and a socket address of that family."""
_Query: TypeAlias = Callable[[str], list[Any]]

_latest: Final[PerProcess[dict[tuple[_Query, str], Lookup]]] = PerProcess(dict)


class Lookup:
    """One call of the resolver. Any number of threads and event loops can wait for it."""

    def __init__(self, query: _Query, host: str) -> None:
        self.host = host
        self.is_done = False
        self.results: list[Any] = []
        """The addresses, or the names for a reverse lookup. Empty unless it has succeeded."""
        self.expects_retry = False
        """Whether later attempts get these results, too, provided that the lookup was slow."""
        self.on_done: set[Callable[[], object]] = set()
        """Called in the lookup's thread. After adding a callback, check `is_done`."""
        self._query = query
        self._error = OSError(f"the DNS lookup of {host} was interrupted")
        self._expires_at = 0.0
        self._thread: threading.Thread | None = None

    def wait(self, timeout: float | None = None) -> None:
        """Block until the lookup is done. Raises TimeoutError after ``timeout`` seconds."""
        finished = threading.Lock()
        finished.acquire()
        self.on_done.add(finished.release)
        limit = -1 if timeout is None else min(timeout, threading.TIMEOUT_MAX)
        if not (self.is_done or finished.acquire(timeout=limit)):
            self.expects_retry = True
            raise TimeoutError(describe_timeout(self.host))
        if self._thread is not None:
            self._thread.join()  # the application may fork next, which is unsafe with threads

    def get_addresses(self, port: int) -> list[Address]:
        """Return the addresses of a finished lookup, with this port. Raises OSError."""
        if not self.results:
            raise type(self._error)(*self._error.args)  # each caller needs its own traceback
        return [(family, (ip, port, *rest)) for family, (ip, _, *rest) in self.results]

    def _start(self) -> None:
        if sys.is_finalizing():  # Python 3.11 would wait forever for the thread to start
            self._run()
            return
        thread = threading.Thread(target=self._run, name=f"lookup {self.host}", daemon=True)
        try:
            thread.start()
        except RuntimeError:  # some versions of Python start no threads in atexit handlers
            self._run()
        else:
            self._thread = thread

    def _run(self) -> None:
        started_at = monotonic()
        try:
            self._run_query()
            if (seconds := monotonic() - started_at) >= SLOW_LOOKUP_SECONDS:
                if self.results:
                    self._expires_at = monotonic() + RETRY_WINDOW_SECONDS
                logging.getLogger("kvorum.dns").warning(
                    "the DNS lookup of %s took %.1f s%s: check this machine's name servers",
                    self.host,
                    seconds,
                    "" if self.results else f" and failed ({self._error})",
                )
        finally:
            self._finish()

    def _run_query(self) -> None:
        try:
            self.results = self._query(self.host)
        except OSError as error:
            self._error = error
        except ValueError as error:
            self._error = OSError(f"{self.host!r} is not a valid host name: {error}")

    def _finish(self) -> None:
        self.is_done = True
        with suppress(KeyError):
            while True:
                self.on_done.pop()()


def start_lookup(host: str) -> Lookup:
    """Start or join the lookup of a host's addresses. For an IP address, it is already done."""
    if not _is_numeric(host):
        return _start_or_join(_query_addresses, host)
    lookup = Lookup(_query_addresses, host)
    lookup._run_query()
    lookup._finish()
    return lookup


def start_reverse_lookup(ip: str) -> Lookup:
    """Start or join the lookup of an IP address's names."""
    return _start_or_join(_query_names, ip)


def resolve_host(host: str, port: int, timeout: float | None) -> list[Address]:
    """Return a host's addresses. Raises OSError, or TimeoutError after ``timeout`` seconds."""
    lookup = start_lookup(host)
    lookup.wait(timeout)
    return lookup.get_addresses(port)


def keep_for_retry(host: str) -> None:
    """Report that an attempt to connect has run out of time. If the lookup was slow, the retries
    get its result, even if it has finished before they start."""
    if lookup := _latest().get((_query_addresses, host)):
        lookup.expects_retry = True


def is_resolving(host: str) -> bool:
    """Whether a lookup of this host is in progress."""
    lookup = _latest().get((_query_addresses, host))
    return lookup is not None and not lookup.is_done


def describe_timeout(host: str) -> str:
    """Return why an attempt to connect to this host has just timed out."""
    return f"timed out during the DNS lookup of {host}" if is_resolving(host) else "timed out"


def _start_or_join(query: _Query, host: str) -> Lookup:
    for key, old in _latest().copy().items():
        is_replaced = key == (query, host) and not old.expects_retry
        is_obsolete = old.is_done and (is_replaced or monotonic() >= old._expires_at)
        if is_obsolete and _latest().get(key) is old:
            _latest().pop(key, None)
    new = Lookup(query, host)
    try:
        lookup = _latest().setdefault((query, host), new)
        if lookup is new:
            new._start()
    except BaseException:
        new._finish()  # after Ctrl-C, later callers must not wait for a thread that never started
        raise
    return lookup


def _is_numeric(host: str) -> bool:
    return ":" in host or host.replace(".", "").isdigit()


def _choose_resolver() -> Callable[..., list[Any]]:
    monkey = sys.modules.get("gevent.monkey")
    if monkey is None or monkey.is_module_patched("threading"):
        return socket.getaddrinfo
    # In each real thread, gevent's resolver would leak another thread and two file descriptors.
    original: Callable[..., list[Any]] = monkey.get_original("socket", "getaddrinfo")
    return original


def _query_addresses(host: str) -> list[Address]:
    # Without this flag, macOS consults system services even for an IP address, which is not safe in
    # a forked process, such as a member of the pytest fixtures.
    flags = socket.AI_NUMERICHOST if _is_numeric(host) else 0
    infos = _choose_resolver()(encode_host_for_lookup(host), 0, 0, socket.SOCK_STREAM, 0, flags)
    # An address can appear several times, once for each protocol.
    return list(dict.fromkeys((family, address) for family, _, _, _, address in infos))


def _query_names(ip: str) -> list[str]:
    name, aliases, _ = socket.gethostbyaddr(ip)
    return [name, *aliases]
