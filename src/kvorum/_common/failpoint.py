"""Failpoints: places in the server where a test can make it crash, wait or fail, like etcd's
gofail.

While no failpoint is enabled, each one costs little. In code that handles every request, it costs
only one attribute lookup::

    if failpoint.active:
        failpoint.hit("walBeforeSync")

On the event loop, a ``sleep`` must delay only the step after the failpoint. Coroutines therefore
use `hit_async`, and steps that can be retried later use a `FailpointDelay`.

Tests must run the same code as production, so `active` never selects a code path. Where a failpoint
needs another path, ask for it by name. Only these do:

- A ``sleep`` at ``raftBeforeSave``, ``raftAfterSave``, ``walBeforeSync`` or ``walAfterSync``: a
  thread writes the log, as it does when the disk is slow.
- ``raftBeforeSave`` and ``raftAfterSave``: steps of Raft that have nothing to sync also make a
  write, so that an idle member reaches the failpoint.
- ``beforeApplyOneEntryNormal`` and ``beforeApplyOneConfChange``: entries are applied one at a time.
- ``beforeSendWatchResponse``: events are sent to one watcher at a time.
- Those in lease renewals and LeaseTimeToLive: these requests run as coroutines, so they can wait.

The effect of a failpoint is specified as terms of the form ``[mods]action[(value)]``, connected by
``->``. The first term whose mods allow it is executed. Mods: ``n*`` (the first n times) and ``p%``
(with this probability). Actions: ``panic``, ``sleep("1s")`` or ``sleep(1000)`` (milliseconds),
``return("text")``, ``print``, ``off``. For example, ``2*off->panic`` crashes the process the third
time.
"""

from __future__ import annotations

import asyncio
import json
import os
import random
import re
import sys
import threading
import time
import traceback
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple, NoReturn

from kvorum._common.gocompat import durations

NAMES: Final = frozenset(
    {
        "raftBeforeSave",
        "raftAfterSave",
        "raftBeforeLeaderSend",
        "raftBeforeFollowerSend",
        "raftBeforeSaveSnap",
        "raftAfterSaveSnap",
        "raftBeforeApplySnap",
        "raftAfterApplySnap",
        "raftAfterWALRelease",
        "raftBeforeAdvance",
        "raftBeforeWALSaveSnaphot",
        "raftDropHeartbeat",
        # Not in etcd, where the corresponding failpoints are only for snapshots from the leader.
        "localSnapshotBeforeSave",
        "localSnapshotAfterSave",
        "localSnapshotAfterWALRelease",
        "walBeforeSync",
        "walAfterSync",
        "beforeCommit",
        "afterCommit",
        "beforeStartDBTxn",
        "afterStartDBTxn",
        "beforeWritebackBuf",
        "afterWritebackBuf",
        "commitBeforePreCommitHook",
        "commitAfterPreCommitHook",
        "defragBeforeCopy",
        "defragBeforeRename",
        "defragOpenFileError",
        "defragdbFail",
        "compactBeforeSetFinishedCompact",
        "compactAfterSetFinishedCompact",
        "compactBeforeCommitBatch",
        "compactAfterCommitBatch",
        "compactAfterAcquiredBatchTxLock",
        "compactBeforeCommitScheduledCompact",
        "compactAfterCommitScheduledCompact",
        "beforeApplyOneConfChange",
        "beforeApplyOneEntryNormal",
        "snapDBRenameBeforeDirSync",
        "snapDBDirSyncError",
        "applyBeforeOpenSnapshot",
        "applyAfterOpenSnapshot",
        "beforePublishing",
        "afterIsMemberExist",
        "beforeCheckpointInLeaseRenew",
        "beforeLookupWhenLeaseTimeToLive",
        "beforeLookupWhenForwardLeaseTimeToLive",
        "beforeServeHTTPLeaseRenew",
        "beforeSendWatchResponse",
        "beforeRangeStreamChunk",
    }
)
"""The names of all failpoints, with the same spelling as in etcd, including mistakes
(raftBeforeWALSaveSnaphot)."""

active = False
"""Whether at least one failpoint is enabled.

Always access this as ``failpoint.active``, because a name imported from this module would keep the
old value.
"""

http_response_lock = threading.Lock()
"""Held while the server responds to an HTTP request.

A panic waits for this lock, so that the client that enabled it receives its response first.
"""

_lock = threading.Lock()
_enabled: dict[str, FailpointTermChain] = {}  # the enabled failpoints; guarded by `_lock`


class FailpointEffect(NamedTuple):
    """What the caller of a failpoint must do: wait for `delay` seconds, and use `value`.

    `value` is the text of a ``return`` (which can be empty), or None for any other action.
    """

    delay: float
    value: str | None


NO_EFFECT: Final = FailpointEffect(0.0, None)

_TERM_PATTERN: Final = re.compile(
    r"(?P<mods>(?:[0-9]+\*|[0-9]+(?:\.[0-9]*)?%)*)"
    r"(?P<action>off|return|sleep|panic|print)"
    r'(?:\((?P<value>"(?:[^"\\]|\\.)*"|-?[0-9]+|true|false|)\))?'
)
_MODIFIER_PATTERN: Final = re.compile(r"([0-9.]+)([*%])")


@dataclass(slots=True, eq=False, repr=False)
class FailpointTerm:
    """One action of a failpoint, with its mods."""

    action: str
    value: str | None
    """The text in parentheses, without quotes and escapes, or None if there are no parentheses."""
    remaining: int | None
    """How many more times the term can be executed, or None if there is no limit."""
    probability: float
    """The probability with which the term is executed."""

    def should_trigger(self) -> bool:
        """Whether the mods allow the term to be executed now. This counts as a use of ``n*``."""
        if self.remaining is not None:
            if self.remaining <= 0:
                return False
            self.remaining -= 1
        return self.probability >= 1 or random.random() <= self.probability


@dataclass(slots=True, eq=False, repr=False)
class FailpointTermChain:
    """The effect of a failpoint: the original text, and the terms that it contains."""

    text: str
    chain: list[FailpointTerm]
    count: int = 0
    """How many times any of the terms has been executed."""


def parse_failpoint_terms(text: str) -> FailpointTermChain:
    """Parse terms. Raises ValueError, whose message contains the position of the error."""
    chain, rest = [], text.strip()
    while True:
        match = _TERM_PATTERN.match(rest)
        if match is None:
            raise ValueError(f"failpoint: cannot parse {text!r} at {rest!r}")
        chain.append(_parse_term(match))
        rest = rest[match.end() :]
        if not rest:
            return FailpointTermChain(text, chain)
        if not rest.startswith("->"):
            raise ValueError(f'failpoint: cannot parse {text!r} at {rest!r}, expected "->"')
        rest = rest[2:]


def _parse_term(match: re.Match[str]) -> FailpointTerm:
    """Return the term in a match of `_TERM_PATTERN`."""
    remaining, probability = None, 1.0
    for number, kind in _MODIFIER_PATTERN.findall(match["mods"]):
        if kind == "*":
            # If a term has several mods, all of them must allow it.
            remaining = int(number) if remaining is None else min(remaining, int(number))
        else:
            probability *= float(number) / 100
    value = match["value"]
    if value is not None and value.startswith('"'):
        value = str(json.loads(value))
    term = FailpointTerm(match["action"], value, remaining, probability)
    if term.action == "sleep":
        # Report an invalid duration here, not when the failpoint is reached.
        _parse_sleep_seconds(term)
    return term


def _parse_sleep_seconds(term: FailpointTerm) -> float:
    """Return how many seconds a term sleeps. Raises ValueError if the duration is invalid."""
    text = term.value or ""
    if text.isdecimal():
        return int(text) / 1000
    return max(0, durations.parse_duration(text)) / durations.SECOND


def parse_failpoint_list(text: str) -> dict[str, str]:
    """Split ``name=terms;name=terms`` into a dict. Raises ValueError if an entry has no "="."""
    terms_by_name = {}
    for entry in filter(None, (part.strip() for part in text.split(";"))):
        name, equals, terms = entry.partition("=")
        if not equals or "=" in terms:
            raise ValueError(f'bad failpoint "{entry}"')
        terms_by_name[name] = terms
    return terms_by_name


def enable(name: str, text: str) -> None:
    """Enable a failpoint.

    Raises LookupError if the name is unknown, and ValueError for invalid terms.
    """
    global active
    if name not in NAMES:
        raise LookupError("failpoint: failpoint does not exist")
    terms = parse_failpoint_terms(text)
    with _lock:
        _enabled[name] = terms
        active = True


def disable(name: str) -> None:
    """Disable a failpoint.

    Raises LookupError if the name is unknown, and ValueError if it is not enabled.
    """
    global active
    if name not in NAMES:
        raise LookupError("failpoint: failpoint does not exist")
    with _lock:
        if _enabled.pop(name, None) is None:
            raise ValueError("failpoint: failpoint is disabled")
        active = bool(_enabled)


def disable_all() -> None:
    """Disable all failpoints."""
    global active
    with _lock:
        _enabled.clear()
        active = False


def any_enabled(*names: str) -> bool:
    """Whether one of these failpoints is enabled. This does not execute them."""
    with _lock:
        return any(name in _enabled for name in names)


def may_sleep(*names: str) -> bool:
    """Whether one of these failpoints has a ``sleep``. This does not execute them."""
    with _lock:
        chains = [_enabled[name].chain for name in names if name in _enabled]
    return any(term.action == "sleep" for chain in chains for term in chain)


def get_failpoint_status(name: str) -> tuple[str, int]:
    """Return the terms of a failpoint, and how many times any of them has been executed.

    The result is ("", 0) if the failpoint is disabled. Raises LookupError if the name is unknown.
    """
    if name not in NAMES:
        raise LookupError("failpoint: failpoint does not exist")
    with _lock:
        terms = _enabled.get(name)
        return ("", 0) if terms is None else (terms.text, terms.count)


def evaluate(name: str) -> FailpointEffect:
    """Execute a failpoint, but leave the waiting to the caller. This may exit the process.

    Use this on the event loop, which must not be blocked.
    """
    assert name in NAMES, f"unknown failpoint {name!r}"
    # Several threads can reach failpoints, which count how often they are executed.
    with _lock:
        terms = _enabled.get(name)
        if terms is None:
            return NO_EFFECT
        term = next((term for term in terms.chain if term.should_trigger()), None)
        if term is None:
            return NO_EFFECT
        terms.count += 1
    return _execute_term(name, term)


async def hit_async(name: str) -> None:
    """Execute a failpoint in a coroutine. A ``sleep`` delays only the caller."""
    if active and (delay := evaluate(name).delay):
        await asyncio.sleep(delay)


class FailpointDelay:
    """Delays a step that the event loop will retry."""

    def __init__(self) -> None:
        self.is_waiting = False
        self._elapsed = False

    def should_wait(self, on_resume: Callable[[], None], *names: str) -> bool:
        """Execute the failpoints before a step, if necessary. Return whether the step must wait.

        If so, ``on_resume`` is called when the time has passed, and the next attempt can proceed.
        """
        # An earlier attempt has already executed the failpoints.
        if self.is_waiting or self._elapsed:
            self._elapsed = False
            return self.is_waiting
        delay = sum(evaluate(name).delay for name in names)
        if delay:
            self.is_waiting = True
            asyncio.get_running_loop().call_later(delay, self._on_elapsed, on_resume)
        return self.is_waiting

    def _on_elapsed(self, on_resume: Callable[[], None]) -> None:
        # Allow the next attempt without executing the failpoints again.
        self.is_waiting, self._elapsed = False, True
        on_resume()


def hit(name: str) -> str | None:
    """Execute a failpoint, and block the thread during a ``sleep``.

    Do not use this on the event loop. Returns the text of a ``return``, or None.
    """
    effect = evaluate(name)
    if effect.delay:
        time.sleep(effect.delay)
    return effect.value


def _execute_term(name: str, term: FailpointTerm) -> FailpointEffect:
    """Execute a term, and return what the caller must do."""
    if term.action == "panic":
        _panic(name, term.value)
    if term.action == "sleep":
        return FailpointEffect(_parse_sleep_seconds(term), None)
    # The caller decides what the text means. Usually it is an error message.
    if term.action == "return":
        return FailpointEffect(0.0, term.value or "")
    if term.action == "print":
        sys.stdout.write(f"failpoint print: {name}\n")
        sys.stdout.flush()
    return NO_EFFECT


def _panic(name: str, value: str | None) -> NoReturn:
    """Exit like a Go program after an uncaught panic: with a message on stderr and exit code 2."""
    with http_response_lock:
        # Omit the frames of this module.
        stack = "".join(traceback.format_stack(limit=32)[:-3])
        text = f"panic: failpoint panic: {value or '{}'}\n\nfailpoint {name} reached:\n{stack}"
        try:
            os.write(2, text.encode("utf-8", "backslashreplace"))
        finally:
            os._exit(2)


def init_from_gofail_env(environment: Mapping[str, str]) -> list[str]:
    """Enable the failpoints in GOFAIL_FAILPOINTS, and start the listener in GOFAIL_HTTP.

    Returns the names of unknown failpoints. Raises ValueError if one of the variables is invalid,
    and OSError if the listener cannot be started.
    """
    requested = parse_failpoint_list(environment.get("GOFAIL_FAILPOINTS", ""))
    for name, text in requested.items():
        # Other versions of etcd have failpoints that Kvorum does not. The caller logs a warning.
        if name in NAMES:
            enable(name, text)
    address = environment.get("GOFAIL_HTTP", "")
    if address:
        from kvorum._common import failpoint_http  # only tests need this import

        failpoint_http.start_failpoint_server(address)
    return sorted(requested.keys() - NAMES)
