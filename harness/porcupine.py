"""Cross-checks histories with Porcupine, an independent linearizability checker. The model that it
uses is in ``tests/interop/porcupine``.

The checker is built on first use. To build it in advance, run ``python -m harness.porcupine``.

Porcupine gets hints from our checker, so it is not fully independent. The hints only narrow its
search, and cannot make an invalid history pass. We wrote the models of etcd for both checkers, so
they can share a mistake.
"""

from __future__ import annotations

import json
import shutil
import subprocess
from collections.abc import Sequence
from dataclasses import fields
from itertools import chain
from pathlib import Path
from typing import Any, Final, NamedTuple

from harness.go_build import build_go_binary
from harness.prerequisites import require_prerequisite
from kvorum.testing.history import (
    Compare,
    DeleteResult,
    Event,
    GetResult,
    Operation,
    PutResult,
    Request,
    Result,
    TxnResult,
)
from kvorum.testing.kv_model import KeyspaceState
from kvorum.testing.linearizability import LinearizabilityResult, check
from kvorum.testing.watch_guarantees import EventsByRevision

MODULE_DIR: Final = Path(__file__).parents[1] / "tests" / "interop" / "porcupine"
TIMEOUT_SECONDS: Final = 120.0
"""The time limit for one Porcupine run. For comparison, checking a valid history from one round of
a chaos test takes about a second."""
MAX_HEAP_BYTES: Final = 1 << 30
"""Porcupine's memory limit. Checking n operations takes at least n * n bits, and this limit is
enough for about 50,000 operations."""


class SecondOpinionError(AssertionError):
    """Raised when Porcupine disagrees with our checker, or has no result."""


class RecordedHistory(NamedTuple):
    """The arguments for `kvorum.testing.linearizability.check`. Every operation result must include
    a revision."""

    operations: Sequence[Operation]
    initial: KeyspaceState = KeyspaceState()
    events: Sequence[Event] = ()
    applied: EventsByRevision | None = None


def require_porcupine() -> None:
    require_prerequisite(shutil.which("go") is not None, "Porcupine needs Go")


def build_porcupine() -> Path:
    return build_go_binary(MODULE_DIR, "porcupine")


def check_with_both_checkers(history: RecordedHistory) -> LinearizabilityResult:
    """Check a history with both our checker and Porcupine, and return our checker's result.

    A write that got no response may or may not have taken effect, and trying every combination can
    take exponential time. So when our checker accepts a history, it tells Porcupine which of those
    writes it assumed to have taken effect. This hint is safe, because even a wrong hint cannot make
    an invalid history pass. When our checker rejects a history, Porcupine gets no hint.

    Raises SecondOpinionError if Porcupine disagrees or cannot finish, and SearchLimitExceededError
    if our checker gives up.
    """
    result = check(
        history.operations, initial=history.initial, events=history.events, applied=history.applied
    )
    summary = "our checker " + ("accepts it" if result.ok else f"rejects it: {result.explanation}")
    hint = [op for op in result.order if op.result is None] if result.ok else None
    try:
        accepted = run_porcupine(history, hint)
    except SecondOpinionError as error:
        raise SecondOpinionError(f"{error}; {summary}") from None
    if accepted != result.ok:
        verb = "accepts" if accepted else "rejects"
        raise SecondOpinionError(f"Porcupine {verb} the history, but {summary}")
    return result


def run_porcupine(history: RecordedHistory, hint: Sequence[Operation] | None = None) -> bool:
    """Return whether Porcupine considers the history linearizable.

    ``hint`` narrows the search. Of the operations that got no response, only those listed in
    ``hint`` can take effect, and only in the listed order.

    Raises SecondOpinionError if Porcupine times out or fails.
    """
    require_porcupine()
    try:
        process = subprocess.run(
            [build_porcupine(), f"-max-heap-bytes={MAX_HEAP_BYTES}"],
            input=json.dumps(_encode_history(history, hint), default=_encode_object),
            capture_output=True,
            text=True,
            timeout=TIMEOUT_SECONDS,
            check=True,
        )
    except subprocess.TimeoutExpired:
        reason = f"timed out after {TIMEOUT_SECONDS:g} s"
    except subprocess.CalledProcessError as error:
        reason = error.stderr.strip() or str(error)
    else:
        return {"Ok": True, "Illegal": False}[process.stdout.strip()]
    raise SecondOpinionError(f"Porcupine has no result for the history: {reason}")


def _encode_history(history: RecordedHistory, hint: Sequence[Operation] | None) -> dict[str, Any]:
    applied = history.applied or {}
    written = {(event.kind, event.kv) for event in chain(history.events, *applied.values())}
    indexes = {id(op): index for index, op in enumerate(history.operations)}
    return {
        "revision": history.initial.revision,
        "pairs": [kv._asdict() for kv in history.initial.pairs.values()],
        "operations": _encode_operations(history.operations),
        "events": [{"kind": kind, **kv._asdict()} for kind, kv in written],
        "changed": {
            revision: sorted({event.kv.key for event in events})
            for revision, events in applied.items()
        },
        "hint": None if hint is None else [indexes[id(op)] for op in hint],
    }


def _encode_operations(operations: Sequence[Operation]) -> list[dict[str, Any]]:
    # Porcupine requires integer timestamps, so replace each timestamp with its position in sorted
    # order. Rounding could make distinct timestamps equal.
    times = sorted({time for op in operations for time in (op.start, op.end)})
    ranks = {time: rank for rank, time in enumerate(times, 1)}
    return [
        {"request": op.request, "result": op.result, "start": ranks[op.start], "end": ranks[op.end]}
        for op in operations
    ]


def _encode_object(value: bytes | Compare | Request | Result) -> object:
    if isinstance(value, bytes):
        return value.decode("latin-1")  # Latin-1 preserves the sort order of keys.
    kind = type(value).__name__.removesuffix("Result")
    if isinstance(value, Result):
        return {"kind": kind, "revision": value.revision, **_encode_result_body(value)}
    encoded = {field.name: getattr(value, field.name) for field in fields(value)}
    if isinstance(value, Compare):
        encoded["value" if value.target == "value" else "number"] = encoded.pop("operand")
        return encoded
    return {"kind": kind, **encoded}


def _encode_result_body(result: Result) -> dict[str, Any]:
    if isinstance(result, PutResult) and result.prev:
        return {"pairs": [result.prev._asdict()]}
    if isinstance(result, GetResult):
        return {"pairs": [kv._asdict() for kv in result.kvs], "count": result.count}
    if isinstance(result, DeleteResult):
        return {"pairs": [kv._asdict() for kv in result.prev], "count": result.deleted}
    if isinstance(result, TxnResult):
        return {"succeeded": result.succeeded, "results": result.results}
    return {}


if __name__ == "__main__":
    print(build_porcupine())
