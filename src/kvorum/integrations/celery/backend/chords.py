"""Counts the finished parts of a chord, and sends its callback after the last one.

Below ``chords/ID/``, each part has a key in ``parts/``. The version of ``done`` counts those keys,
so a part that runs twice counts once, and no part has to read the others. The total is ``size``,
plus the version of ``extra``, which counts the keys in ``added/`` in the same way.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from math import inf
from typing import Any, Final, NamedTuple

from celery import states
from celery.canvas import maybe_signature
from celery.exceptions import ChordError
from celery.result import GroupResult, ResultSet, allow_join_result
from kombu.exceptions import EncodeError
from kombu.serialization import dumps
from kombu.utils.encoding import ensure_bytes

from kvorum._toolkit import large_values
from kvorum._toolkit.large_values import Staged, delete_parts_below
from kvorum._toolkit.lowlevel import Scan
from kvorum._toolkit.once import Fence, Once
from kvorum.client import CommitResult, Delete, Entry, Get, Key, Put
from kvorum.integrations.celery.backend.storage import Storage, read_whole
from kvorum.integrations.celery.backend.waiting import list_unfinished
from kvorum.integrations.celery.store import log

DEFAULT_TTL: Final = 7 * 86_400
"""In seconds. It is long, because the parts must outlast the slowest one."""
_PAGE_KEYS: Final = 16
"""How many parts are read at once. Each can have 1.5 MB."""
_PART_OVERHEAD_BYTES: Final = 32
"""What a part has besides its task's ID and its result, at most."""
_FENCE: Final = Fence("chords-fence")


class Part(NamedTuple):
    group_index: int | None
    task_id: str
    state: str
    result: Any


class Progress(NamedTuple):
    """A chord's keys, as a part has seen them when it was counted."""

    done: Entry | None
    size: Entry | None
    extra: Entry | None
    own_part: Entry | None
    """Only if the part had been counted before."""

    @property
    def must_send_callback(self) -> bool:
        """Whether this part is the last one. If it is repeated, it may have been interrupted."""
        if self.done is None or self.size is None:
            return False
        total = int(self.size.raw) + (self.extra.version if self.extra else 0)
        is_last = self.own_part is None or self.own_part.create_revision >= self.done.mod_revision
        return self.done.version == total and is_last


class Chord:
    """The keys of one chord. Each is kept for `ttl` seconds, or forever."""

    def __init__(self, backend: Any, storage: Storage, group_id: str, ttl: int | None) -> None:
        self._backend, self._storage, self._db = backend, storage, storage.db
        self._group_id, self._prefix = group_id, f"chords/{group_id}/"
        self._ttl = ttl

    def _key(self, name: str) -> Key:
        return Key(self._prefix + name)

    def _increment(self, name: str, ttl: int | None) -> Put:
        return Put(self._key(name), "", ttl=ttl)

    def set_size(self, size: int) -> None:
        self._storage.put(self._key("size"), b"%d" % size, self._ttl)

    def add(self, task_id: str) -> None:
        key = self._key(f"added/{task_id}")
        ttl = self._ttl and max(self._ttl, DEFAULT_TTL)  # without these, it would end too early

        def commit(staged: Staged) -> CommitResult:
            ops = staged.put, self._increment("extra", ttl)
            return self._storage.commit(Once(_FENCE, *ops, when=[key.missing], witness=staged.put))

        self._storage.write(key, b"", ttl, commit)

    def finish_part(self, request: Any, state: str, result: Any) -> Any:
        """Count a part. Return what Celery's error handling returns, if the chord has failed."""
        try:
            progress = self._store_part(request, state, result)
        except EncodeError as error:
            progress = self._store_part(request, states.FAILURE, error)
        if progress.done is None or not progress.must_send_callback:
            self._renew_size(progress.size)
            return None
        callback = maybe_signature(request.chord, app=self._backend.app)
        outcome = self._send_callback(callback, progress.done)
        # Only now, so that a last part that is interrupted before sends the callback again.
        self._storage.delete_with(progress.done, *self._list_deletes())
        return outcome

    def _renew_size(self, size: Entry | None) -> None:
        """Otherwise, a chord that outlasts a short lifetime would hang instead of failing."""
        if size is not None and self._ttl and self._ttl < DEFAULT_TTL:
            put = Put(size.key, size.raw, ttl=self._ttl)
            self._storage.run(partial(self._db.commit, put, when=size))

    def _list_deletes(self) -> list[Delete]:
        """The whole prefix could include another chord, whose ID starts with this one's."""
        parts, added = self._key("parts/"), self._key("added/")
        ranges = [Delete(prefix=parts), delete_parts_below(parts), Delete(prefix=added)]
        return [*ranges, Delete(self._key("size")), Delete(self._key("extra"))]

    def _store_part(self, request: Any, state: str, result: Any) -> Progress:
        backend, key = self._backend, self._key(f"parts/{request.id}")
        part = Part(request.group_index, request.id, state, backend.encode_result(result, state))
        value = ensure_bytes(backend.encode(list(part)))
        commit = partial(self._commit_part, key, state == states.SUCCESS)
        found = self._storage.write(key, value, self._ttl, commit).found
        done, size, extra = (found.get(counter) for counter in self._list_counters())
        return Progress(done, size, extra, found.get(key))

    def _list_counters(self) -> list[Key]:
        return [self._key(name) for name in ("done", "size", "extra")]

    def _commit_part(self, key: Key, is_success: bool, staged: Staged) -> CommitResult:
        counters = [Get(counter) for counter in self._list_counters()]
        rereads = [*counters, Get(key)]
        prepare = partial(Once, _FENCE, otherwise=[*rereads, *staged.probes], witness=staged.put)
        first_time = [staged.put, *staged.keep, self._increment("done", self._ttl), *counters]
        result = self._storage.commit(prepare(*first_time, when=[key.missing, *staged.conditions]))
        if result or not is_success or staged.is_lost(result):
            return result
        # A success replaces the failure of an earlier run.
        replacement = prepare(*staged.ops, *rereads, when=[key.exists, *staged.conditions])
        return self._storage.commit(replacement)

    def _send_callback(self, callback: Any, done: Entry) -> Any:
        try:
            if (results := self._collect_results(done, _takes_arguments(callback))) is not None:
                callback.delay(results)
        except Exception as error:
            log.exception("Chord %r raised: %r", self._group_id, error)
            return self._backend.chord_error_from_stack(callback, _to_chord_error(error))
        return None

    def _collect_results(self, done: Entry, are_needed: bool) -> list[Any] | None:
        """Return None if a repetition of the last part was faster, or if the store was restored,
        so that the part runs again. Raises ChordError."""
        parts = self._storage.run(partial(self._read_parts, are_needed))
        if len(parts) < done.version:
            if not self._storage.run(partial(self._db.commit, Get(done.key), when=done)):
                return None
            raise ChordError("the results of some parts have expired: raise result_chord_expires")
        parts.sort(key=lambda part: inf if part.group_index is None else part.group_index)
        for part in parts:
            if part.state in states.PROPAGATE_STATES:
                cause = self._backend.exception_to_python(part.result)
                raise ChordError(f"Dependency {part.task_id} raised {cause!r}") from cause
        if not are_needed:
            return []
        app = self._backend.app
        if (nested := GroupResult.restore(self._group_id, app=app)) is None:
            return [part.result for part in parts]
        self._load_results(nested)
        with allow_join_result():
            return [_join(one, app.conf.result_chord_join_timeout) for one in nested.results]

    def _load_results(self, group: Any) -> None:
        """Wait through an outage here, because it would count toward the timeout of a join."""
        backend, tasks = self._backend, list(list_unfinished(group))
        values = backend.mget([backend.get_key_for_task(task.id) for task in tasks])
        for task, value in zip(tasks, values, strict=True):
            if value is not None:
                task._maybe_set_cache(backend.decode_result(value))

    def _read_parts(self, needs_results: bool) -> list[Part]:
        """Return the parts in the order in which they have finished. Raises ChordError as soon as
        their results are too large for a message."""
        parts, size = list[tuple[int, Part]](), 0
        for entry in self._scan_parts():
            if (value := read_whole(self._db, entry)) is None:
                continue
            part = Part(*self._backend.decode(value))
            if needs_results:
                size += self._measure(part, value)
            elif part.state not in states.PROPAGATE_STATES:
                part = part._replace(result=None)
            if size > large_values.MAX_VALUE_BYTES:
                raise ChordError(
                    "the results of the chord are too large for the store: the limit is 32 MiB for"
                    " all of them together. Save the data elsewhere, and return its name"
                )
            parts.append((entry.create_revision, part))
        return [part for _, part in sorted(parts, key=lambda pair: pair[0])]

    def _measure(self, part: Part, value: bytes) -> int:
        if getattr(self._backend, "compression", None):
            return len(dumps(part.result, self._backend.serializer)[2])
        return len(value) - len(part.task_id) - _PART_OVERHEAD_BYTES

    def _scan_parts(self) -> Iterator[Entry]:
        start = ""
        while True:
            scan = Scan(self._key("parts/"), _PAGE_KEYS, start=start, with_values=True)
            page = list(self._db.commit(scan).found.values())
            yield from page
            if len(page) < _PAGE_KEYS:
                return
            start = f"{page[-1].key}\0"


def _takes_arguments(signature: Any) -> bool:
    """Whether a callback gets the results. If not, they may have any size."""
    kind = signature.get("subtask_type")
    if kind not in ("chain", "group", "chord"):
        return not signature.get("immutable")
    tasks = signature["kwargs"]["header" if kind == "chord" else "tasks"]
    tasks = [tasks] if isinstance(tasks, dict) else list(tasks)
    return not tasks or any(map(_takes_arguments, tasks[:1] if kind == "chain" else tasks))


def _join(result: Any, timeout: float) -> Any:
    if isinstance(result, ResultSet):
        return [_join(member, timeout) for member in result.results]
    return result.get(timeout, follow_parents=False)


def _to_chord_error(error: Exception) -> Any:
    if isinstance(error, ChordError):
        return error
    wrapper = ChordError(f"Callback error: {error!r}")
    wrapper.__cause__ = error
    return wrapper
