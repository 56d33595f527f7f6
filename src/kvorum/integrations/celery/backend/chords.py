"""Counts the finished parts of a chord, and sends its callback after the last one.

Below ``chords/ID/``, each part has a key in ``parts/``. The version of ``done`` counts those keys,
so a part that runs twice counts once, and no part has to read the others. The total is ``size``,
plus the version of ``extra``, which counts the keys in ``added/`` in the same way.
"""

from __future__ import annotations

from functools import partial
from math import inf
from typing import Any, Final, NamedTuple

from celery import states
from celery.canvas import maybe_signature
from celery.exceptions import ChordError
from celery.result import GroupResult, ResultSet, allow_join_result
from kombu.exceptions import EncodeError
from kombu.utils.encoding import ensure_bytes

from kvorum._toolkit.large_values import Staged, delete_parts_below
from kvorum._toolkit.once import Fence, Once
from kvorum.client import CommitResult, Delete, Entry, Get, Key, Put
from kvorum.integrations.celery.backend.storage import Storage, read_whole
from kvorum.integrations.celery.backend.waiting import list_unfinished
from kvorum.integrations.celery.store import log

_MIN_TTL: Final = 7 * 86_400
"""How long the parts are kept at least, in seconds, because they must outlast the slowest one."""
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
    """The keys of one chord. `result_ttl` is how long results are kept."""

    def __init__(
        self, backend: Any, storage: Storage, group_id: str, result_ttl: int | None
    ) -> None:
        self._backend, self._storage, self._db = backend, storage, storage.db
        self._group_id, self._prefix = group_id, f"chords/{group_id}/"
        self._ttl = result_ttl and max(result_ttl, _MIN_TTL)

    def _key(self, name: str) -> Key:
        return Key(self._prefix + name)

    def _increment(self, name: str) -> Put:
        return Put(self._key(name), "", ttl=self._ttl)

    def set_size(self, size: int) -> None:
        self._storage.put(self._key("size"), b"%d" % size, self._ttl)

    def add(self, task_id: str) -> None:
        key = self._key(f"added/{task_id}")

        def commit(staged: Staged) -> CommitResult:
            ops = staged.put, self._increment("extra")
            return self._storage.commit(Once(_FENCE, *ops, when=[key.missing], witness=staged.put))

        self._storage.write(key, b"", self._ttl, commit)

    def finish_part(self, request: Any, state: str, result: Any) -> Any:
        """Count a part. Return what Celery's error handling returns, if the chord has failed."""
        try:
            progress = self._store_part(request, state, result)
        except EncodeError as error:
            progress = self._store_part(request, states.FAILURE, error)
        if progress.done is None or not progress.must_send_callback:
            return None
        callback = maybe_signature(request.chord, app=self._backend.app)
        outcome = self._send_callback(callback, progress.done)
        # Only now, so that a last part that is interrupted before sends the callback again.
        self._storage.delete_with(progress.done, *self._list_deletes())
        return outcome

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
        first_time = [staged.put, *staged.keep, self._increment("done"), *counters]
        result = self._storage.commit(prepare(*first_time, when=[key.missing, *staged.conditions]))
        if result or not is_success or staged.is_lost(result):
            return result
        # A success replaces the failure of an earlier run.
        replacement = prepare(*staged.ops, *rereads, when=[key.exists, *staged.conditions])
        return self._storage.commit(replacement)

    def _send_callback(self, callback: Any, done: Entry) -> Any:
        try:
            if (results := self._collect_results(done)) is not None:
                callback.delay(results)
        except Exception as error:
            log.exception("Chord %r raised: %r", self._group_id, error)
            return self._backend.chord_error_from_stack(callback, _to_chord_error(error))
        return None

    def _collect_results(self, done: Entry) -> list[Any] | None:
        """Return None if a repetition of the last part was faster, or if the store was restored,
        so that the part runs again. Raises ChordError."""
        values = self._storage.run(self._read_parts)
        if len(values) < done.version:
            if not self._storage.run(partial(self._db.commit, Get(done.key), when=done)):
                return None
            raise ChordError("the results of some parts have expired")
        parts = [Part(*self._backend.decode(value)) for value in values]
        parts.sort(key=lambda part: inf if part.group_index is None else part.group_index)
        for part in parts:
            if part.state in states.PROPAGATE_STATES:
                cause = self._backend.exception_to_python(part.result)
                raise ChordError(f"Dependency {part.task_id} raised {cause!r}") from cause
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

    def _read_parts(self) -> list[bytes]:
        """Return the parts in the order in which they have finished."""
        entries = self._db.range(prefix=self._key("parts/"))
        in_order = sorted(entries, key=lambda entry: entry.create_revision)
        values = (read_whole(self._db, entry) for entry in in_order)
        return [value for value in values if value is not None]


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
