"""Kvorum as Celery's result backend. See docs/integrations/celery.md.

``results/ID`` has a task's state, and ``groups/ID`` a saved group. Below ``chords/ID/``, each part
has a key in ``parts/``. The version of ``done`` counts those keys, so a part that runs twice counts
once, and no part has to read the others. ``added/`` and ``size`` do that for the total.
"""

from __future__ import annotations

import time
from collections import UserList
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import cached_property, partial
from math import ceil, inf
from typing import Any, Final

from celery import states
from celery._state import get_current_worker_task
from celery.backends.base import KeyValueStoreBackend
from celery.canvas import maybe_signature
from celery.exceptions import ChordError
from celery.exceptions import TimeoutError as ResultTimeoutError
from celery.result import GroupResult, allow_join_result
from kombu.exceptions import EncodeError

from kvorum.client import Client, CommitResult, Delete, Entry, Get, Key, Put, TxnGuard
from kvorum.client.backoff import OutageBackoff
from kvorum.client.errors import (
    Compacted,
    InvalidRequest,
    OutcomeUnknown,
    QuotaExceeded,
    Unavailable,
)
from kvorum.integrations.celery.store import get_backend_client, is_too_large, keep_trying, log
from kvorum.integrations.stores import UNNAMED, hide_password

_MIN_CHORD_SECONDS: Final = 7 * 86_400
"""How long the parts of a chord are kept at least, because they must outlast the slowest one."""
_MAX_READS: Final = 32


class Backend(KeyValueStoreBackend):  # type: ignore[misc]
    task_keyprefix, group_keyprefix = "results/", "groups/"
    supports_autoexpire = supports_native_join = True

    @cached_property
    def _db(self) -> Client:
        return get_backend_client(self.app, self.url)

    def as_uri(self, include_password: bool = False) -> str:
        url: str = self.url or UNNAMED
        return url if include_password else hide_password(url)

    @property
    def _ttl(self) -> int | None:
        return ceil(self.expires) if self.expires else None

    def _commit(self, *ops: Any, is_work: bool = False, **conditions: Any) -> CommitResult:
        attempt = partial(self._db.commit, *ops, **conditions, retry=True)
        if is_work or get_current_worker_task():
            return keep_trying(attempt, QuotaExceeded)
        return attempt()

    def get(self, key: bytes) -> bytes | None:
        return self.mget([key])[0]

    def mget(self, keys: Sequence[str | bytes]) -> list[bytes | None]:
        found: dict[str, Entry] = {}
        for start in range(0, len(keys), _MAX_READS):
            found |= self._commit(*map(Get, keys[start : start + _MAX_READS])).found
        return [entry.raw if (entry := found.get(Key(key))) else None for key in keys]

    def set(self, key: bytes, value: bytes | str) -> None:
        self._commit(Put(key, value, ttl=self._ttl))

    def delete(self, key: bytes) -> None:
        self._commit(Delete(key))

    def _store_result(
        self,
        task_id: str,
        result: Any,
        state: str,
        traceback: Any = None,
        request: Any = None,
        **_: Any,
    ) -> Any:
        """A success is final. Otherwise, a task that runs again could take it back."""
        meta = self._get_result_meta(result, state, traceback, request) | {"task_id": task_id}
        key, value = Key(self.get_key_for_task(task_id)), self.encode(meta)
        put = Put(key, value, ttl=self._ttl)
        unchanged: TxnGuard = key.missing
        try:
            while not (read := self._commit(put, when=unchanged, otherwise=Get(key), is_work=True)):
                unchanged = (entry := read.found.get(key)) or key.missing
                if entry and self.decode(entry.raw)["status"] == states.SUCCESS:
                    break
        except InvalidRequest as error:
            if not is_too_large(error):
                raise
            problem = _describe_size(value)
            if state not in states.EXCEPTION_STATES:
                raise problem from None  # Celery then stores this as the task's failure
            return self._store_result(task_id, self.encode_result(problem, state), state)
        return result

    # Waiting

    def get_many(
        self, task_ids: Any, timeout: float | None = None, interval: float = 0.5, **options: Any
    ) -> Iterator[tuple[str, dict[str, Any]]]:
        """Yield the final state of each task. Wait through outages."""
        self._ensure_not_eager()
        on_interval, on_message = options.get("on_interval"), options.get("on_message")
        pending = {Key(self.get_key_for_task(id)): id for id in task_ids}
        deadline, backoff = time.monotonic() + (timeout or inf), OutageBackoff("get()")

        def tick() -> float:
            if on_interval:
                with suppress(OutcomeUnknown, Unavailable):  # Celery's own reads other results
                    on_interval()
            if (left := deadline - time.monotonic()) <= 0:
                raise ResultTimeoutError("The operation timed out.")
            return min(left, interval or 0.5)

        def receive(key: str, value: bytes | None) -> Iterator[tuple[str, dict[str, Any]]]:
            if value is not None and key in pending:
                meta = self.decode_result(value)
                if on_message:
                    on_message(meta)
                if meta["status"] in states.READY_STATES:
                    yield pending.pop(Key(key)), meta

        while pending:
            try:
                keys = list(pending)
                first = self._commit(Get(keys[0]))
                values = [first.found[keys[0]].raw if first.found else None, *self.mget(keys[1:])]
                for key, value in zip(keys, values, strict=True):
                    yield from receive(key, value)
                if not pending:
                    return
                prefix = next(iter(pending)) if len(pending) == 1 else self.task_keyprefix
                with self._db.watch(prefix=prefix, after=first.revision) as changes:
                    tick_at = 0.0
                    while pending:
                        if (now := time.monotonic()) >= tick_at:
                            tick_at = now + tick()
                        try:
                            change = changes.wait(max(tick_at - now, 0))
                        except TimeoutError:
                            continue
                        yield from receive(change.key, change.entry.raw if change.entry else None)
            except (Compacted, OutcomeUnknown, Unavailable) as error:
                time.sleep(min(backoff.next_delay(error), tick()))

    def wait_for_pending(
        self, result: Any, timeout: float | None = None, interval: float = 0.5, **options: Any
    ) -> Any:
        for _, meta in self.get_many({result.id}, timeout, interval, **options):
            result._maybe_set_cache(meta)
        if result.failed() and (on_interval := options.get("on_interval")):
            on_interval()  # raises the error of an earlier task, which is the cause of this one
        return result.maybe_throw(options.get("propagate", True), options.get("callback"))

    # Chords

    def _put_chord_key(self, group_id: str, name: str, value: bytes | str = "") -> Put:
        ttl = self._ttl and max(self._ttl, _MIN_CHORD_SECONDS)
        return Put(f"chords/{group_id}/{name}", value, ttl=ttl)

    def set_chord_size(self, group_id: str, chord_size: int) -> None:
        self._commit(self._put_chord_key(group_id, "size", str(chord_size)))

    def add_to_chord(self, group_id: str, result: Any) -> None:
        added = self._put_chord_key(group_id, f"added/{result.id}")
        self._commit(added, self._put_chord_key(group_id, "extra"), when=Key(added.key).missing)

    def apply_chord(self, header_result_args: Any, body: Any, **_: Any) -> None:
        """The parts alone do not show nested groups. Those of a generator must stay unread."""
        group_id, results = header_result_args
        is_lazy = isinstance(results, UserList)
        if not is_lazy and any(isinstance(result, GroupResult) for result in results):
            self.app.GroupResult(group_id, results).save(backend=self)

    def on_chord_part_return(self, request: Any, state: str, result: Any, **_: Any) -> Any:
        if not (request.id and (group_id := request.group)):
            return None
        prefix = f"chords/{group_id}/"
        value = self.encode(
            [request.group_index, request.id, state, self.encode_result(result, state)]
        )
        part = self._put_chord_key(group_id, f"parts/{request.id}", value)
        keys = [prefix + name for name in ("done", "size", "extra")]
        reads = tuple(map(Get, keys))
        rereads = (*reads, Get(part.key))
        try:
            counts = self._commit(
                part,
                self._put_chord_key(group_id, "done"),
                *reads,
                when=Key(part.key).missing,
                otherwise=(part, *rereads) if state == states.SUCCESS else rereads,
                is_work=True,
            ).found
        except InvalidRequest as error:
            if not is_too_large(error):
                raise
            return self.on_chord_part_return(request, states.FAILURE, _describe_size(value))
        done, size, extra = map(counts.get, keys)
        if not (done and size) or done.version != int(size.raw) + (extra.version if extra else 0):
            return None
        if part.key in counts and counts[part.key].create_revision < done.mod_revision:
            return None  # this is a repetition, and the last part sends the callback
        callback, outcome = maybe_signature(request.chord, app=self.app), None
        try:
            if (results := self._collect_parts(group_id, done.version)) is not None:
                callback.delay(results)
        except Exception as error:
            log.exception("Chord %r raised: %r", group_id, error)
            if not isinstance(error, ChordError):
                cause, error = error, ChordError(f"Callback error: {error!r}")
                error.__cause__ = cause
            outcome = self.chord_error_from_stack(callback, error)
        # Only now, so that a last part that is interrupted before sends the callback again.
        self._commit(Delete(prefix=prefix), is_work=True)
        return outcome

    def _collect_parts(self, group_id: str, count: int) -> list[Any] | None:
        """Return None if a repetition of the last part was faster. Raises ChordError."""
        entries = keep_trying(lambda: list(self._db.range(prefix=f"chords/{group_id}/parts/")))
        if not entries:
            return None
        if len(entries) < count:
            raise ChordError("the results of some parts have expired")
        entries.sort(key=lambda entry: entry.create_revision)
        parts = sorted(
            (self.decode(one.raw) for one in entries),
            key=lambda one: inf if one[0] is None else one[0],
        )
        for _, task_id, state, result in parts:
            if state in states.PROPAGATE_STATES:
                cause = self.exception_to_python(result)
                raise ChordError(f"Dependency {task_id} raised {cause!r}") from cause
        if (nested := GroupResult.restore(group_id, app=self.app)) is None:
            return [result for *_, result in parts]
        with allow_join_result():
            return list(nested.join_native(timeout=self.app.conf.result_chord_join_timeout))


def _describe_size(value: bytes | str) -> EncodeError:
    return EncodeError(
        f"a result of {len(value):,} bytes is too large for the store. Save the data elsewhere, and"
        " return its name"
    )
