"""Generates the requests and watches for both the simulator and the chaos tests."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from random import Random
from typing import Final, Literal

from kvorum._common import errors
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.testing.history import Compare, Delete, Get, Operation, Put, Request, Txn
from kvorum.testing.watch_guarantees import Response, Watch
from sim import history_proto_conversion

COMPARE_OPERATORS: Final[list[Literal["<", ">", "="]]] = ["<", ">", "="]
PROGRESS_REQUEST: Final = pb.WatchRequest(
    progress_request=pb.WatchProgressRequest()
).SerializeToString()
NO_EFFECT_ERRORS: Final = frozenset(
    error.message
    for error in (
        errors.KeyNotFound,
        errors.LeaseNotFound,
        errors.Compacted,
        errors.FutureRev,
        errors.NotSupportedForLearner,
        errors.RequestTooManyRequests,
    )
)
"""If a request fails with one of these errors, it has not been applied and never will be."""


class RequestGenerator:
    """Generates one client's requests. The set of keys is small, so that clients conflict with each
    other. ``next_value`` must never return the same value twice, so that each read can be traced
    back to a single write."""

    def __init__(
        self, random: Random, keys: int, next_value: Callable[[], bytes], *, read_only: bool = False
    ) -> None:
        self._random = random
        self._keys = [b"k%02d" % number for number in range(keys)]
        self._next_value = next_value
        self._read_only = read_only
        self._mod_revisions: dict[bytes, int] = {}

    def record_mod_revisions(self, operation: Operation) -> None:
        """Remember the mod revisions in a response, so that the comparisons in later transactions
        have a chance of succeeding."""
        result = operation.result
        if result is None:
            return
        for kv in getattr(result, "kvs", ()):
            self._mod_revisions[kv.key] = kv.mod
        if isinstance(operation.request, Put):
            self._mod_revisions[operation.request.key] = result.revision

    def next_request(self, newest: int = 0) -> Request:
        """Return a random request. Some of the reads ask for a revision slightly older than
        ``newest``."""
        random = self._random
        key = random.choice(self._keys)
        roll = random.uniform(0.35, 0.65) if self._read_only else random.random()
        if roll < 0.35:
            return Put(key, self._next_value(), prev=random.random() < 0.2)
        if roll < 0.6:
            return self._make_get(key)
        if roll < 0.7:
            return self._make_stale_get(key, newest)
        if roll < 0.76:
            return Delete(key, prev=random.random() < 0.3)
        if roll < 0.78:
            return Delete(key, random.choice(self._keys) + b"~")
        return self._make_txn(key)

    def _make_get(self, key: bytes) -> Get:
        if self._random.random() < 0.2:
            return Get(b"k", b"l", limit=self._random.choice([0, 0, 2]))
        return Get(key)

    def _make_stale_get(self, key: bytes, newest: int) -> Get:
        if newest > 1 and self._random.random() < 0.3:
            return Get(key, revision=self._random.randint(max(1, newest - 20), newest))
        return Get(key, b"l" if self._random.random() < 0.2 else b"", serializable=True)

    def _make_txn(self, key: bytes) -> Txn:
        random = self._random
        other = random.choice(self._keys)
        compares = [Compare(key, "mod", "=", self._mod_revisions.get(key, 0))]
        if random.random() < 0.3:
            compares = [
                Compare(key, "version", random.choice(COMPARE_OPERATORS), random.randint(0, 3))
            ]
        elif random.random() < 0.4:
            # Only this kind of compare reads a record, which may be corrupt.
            compares = [Compare(key, "value", "!=", b"")]
        success: list[Request] = [Put(key, self._next_value(), prev=random.random() < 0.3)]
        if other != key:
            extra_ops: list[Request] = [Put(other, self._next_value()), Delete(other), Get(other)]
            success.append(random.choice(extra_ops))
        # Sometimes read all keys. In the simulator, that is enough data to make the server defer
        # the read.
        read_all = self._random.random() < 0.3
        success.append(Get(b"k", b"l") if read_all else Get(key))
        failure: list[Request] = [Get(key)]
        if random.random() < 0.2:
            failure = [Put(key, self._next_value()), Get(other)]
        return Txn(tuple(compares), tuple(success), tuple(failure))


def encode_watch_create_request(watch: Watch, random: Random) -> bytes:
    """Return an encoded WatchRequest that creates ``watch`` with randomly chosen options."""
    create = pb.WatchCreateRequest(
        key=watch.key,
        range_end=watch.end,
        start_revision=watch.start,
        prev_kv=watch.prev,
        progress_notify=random.random() < 0.5,
        fragment=random.random() < 0.3,
    )
    return pb.WatchRequest(create_request=create).SerializeToString()


def record_watch_response(watch: Watch, response: pb.WatchResponse) -> None:
    watch.responses.append(
        Response(
            response.header.revision,
            tuple(map(history_proto_conversion.convert_watch_event, response.events)),
            created=response.created,
            canceled=response.canceled,
            compacted=response.compact_revision,
            fragment=response.fragment,
        )
    )


def drop_trailing_fragments(responses: Sequence[Response]) -> list[Response]:
    """Return a copy of ``responses``. If the last response is incomplete, its fragments are left
    out."""
    complete = list(responses)
    while complete and complete[-1].fragment:
        complete.pop()
    return complete


def make_resumed_watch(watch: Watch) -> Watch:
    """Return a new watch that resumes where ``watch`` left off."""
    last = watch.responses[-1] if watch.responses else None
    if last is not None and last.canceled:  # the watch was canceled by a compaction
        return Watch(watch.key, watch.end, max(last.compacted, 1), prev=watch.prev)
    watch.responses = drop_trailing_fragments(watch.responses)
    resumes = watch if watch.get_last_revision() else None
    return Watch(
        watch.key, watch.end, watch.get_resume_revision(), prev=watch.prev, resumes=resumes
    )
