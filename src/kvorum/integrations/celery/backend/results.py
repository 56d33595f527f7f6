"""The methods that Celery calls. ``results/ID`` has a task's state, and ``groups/ID`` a group."""

from __future__ import annotations

from collections import UserList
from collections.abc import Iterator, Sequence
from datetime import timedelta
from functools import cached_property, partial
from math import ceil, nan
from typing import Any, Final

from celery import states
from celery.backends.base import KeyValueStoreBackend
from celery.exceptions import ImproperlyConfigured
from celery.result import GroupResult
from kombu.exceptions import EncodeError
from kombu.utils.encoding import ensure_bytes

from kvorum._common.per_process import PerProcess
from kvorum._toolkit.last_reserve import choose_urgent_level
from kvorum.client import Key, Unavailable
from kvorum.integrations.celery.backend.callbacks import Notifier, extend_then
from kvorum.integrations.celery.backend.chords import DEFAULT_TTL, Chord
from kvorum.integrations.celery.backend.storage import Storage
from kvorum.integrations.celery.backend.waiting import Meta, Timer, Wait
from kvorum.integrations.celery.main_process import is_main_process
from kvorum.integrations.celery.store import get_backend_client
from kvorum.integrations.stores import UNNAMED, hide_password

_MAX_TTL: Final = 100 * 365 * 86_400
"""In seconds. Servers refuse leases of more than 285 years."""
_DEFAULT_INTERVAL_SECONDS: Final = 0.5
_STATE_BYTES: Final = 1000
"""More than the state of a revoked task takes."""
_CHORD_EXPIRES: Final = "result_chord_expires"
_FAILURE_EXPIRES: Final = "result_failure_expires"


def parse_expiry(value: Any, setting: str = "result_expires") -> int | None:
    """Return a lifetime in seconds, or None for never. It is text if it comes from an
    environment variable. Raises ImproperlyConfigured."""
    if value is None:
        return None
    try:
        seconds = value.total_seconds() if isinstance(value, timedelta) else float(value)
    except (TypeError, ValueError):
        seconds = nan
    if not seconds >= 0:
        raise ImproperlyConfigured(
            f"{setting} must be a number of seconds, a timedelta or None, not {value!r}"
        )
    return ceil(min(seconds, _MAX_TTL)) or None


def _choose_longer(first: int | None, second: int | None) -> int | None:
    return first and second and max(first, second)


class Backend(KeyValueStoreBackend):  # type: ignore[misc]
    task_keyprefix, group_keyprefix = "results/", "groups/"
    supports_autoexpire = supports_native_join = True
    supports_failure_expires = supports_result_compression = True

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        for setting in (_CHORD_EXPIRES, _FAILURE_EXPIRES):
            self._get_ttl(setting, None)  # a worker must not fail only when it needs one

    def prepare_expires(self, value: Any, type: Any = None) -> int:
        """0 means never. None would mean the setting, once a backend has been pickled."""
        return parse_expiry(self.app.conf.result_expires if value is None else value) or 0

    def as_uri(self, include_password: bool = False) -> str:
        url: str = self.url or UNNAMED
        return url if include_password else hide_password(url)

    @cached_property
    def _storage(self) -> Storage:
        return Storage(get_backend_client(self.app, self.url))

    @property
    def _ttl(self) -> int | None:
        return parse_expiry(self.expires)

    def _get_ttl(self, setting: str, default: int | None) -> int | None:
        value = self.app.conf.get(setting)
        return default if value is None else parse_expiry(value, setting)

    def _outlast_chord(self, ttl: int | None) -> int | None:
        """A chord with groups among its parts reads the results themselves."""
        return _choose_longer(ttl, self._get_ttl(_CHORD_EXPIRES, ttl))

    def exception_safe_to_retry(self, exc: Exception) -> bool:
        """For ``result_backend_always_retry``. After OutcomeUnknown, a write could come late."""
        return isinstance(exc, Unavailable)

    # Results and groups

    def get(self, key: bytes) -> bytes | None:
        return self.mget([key])[0]

    def mget(self, keys: Sequence[str | bytes]) -> list[bytes | None]:
        names = [Key(key) for key in keys]
        values = self._storage.read(names)
        return [values.get(name) for name in names]

    def set(self, key: bytes, value: bytes | str) -> None:
        self._storage.put(Key(key), ensure_bytes(value), self._ttl)

    def delete(self, key: bytes) -> None:
        self._storage.delete(Key(key))

    def mark_as_revoked(
        self, task_id: str, reason: str = "", request: Any = None, *args: Any, **options: Any
    ) -> None:
        """Without a request, a worker is only reacting to the command. It must not wait for space
        then, and the state is stored anyway when a worker discards the task."""
        if request is None and is_main_process():
            level = self._storage.run(partial(choose_urgent_level, self._storage.db, _STATE_BYTES))
            if level is not None:
                return
        super().mark_as_revoked(task_id, reason, request, *args, **options)

    def _store_result(
        self,
        task_id: str,
        result: Any,
        state: str,
        traceback: Any = None,
        request: Any = None,
        **_: Any,
    ) -> Any:
        meta = self._get_result_meta(result, state, traceback, request) | {"task_id": task_id}
        ttl = self._get_ttl(_FAILURE_EXPIRES, self._ttl) if state == states.FAILURE else self._ttl
        if getattr(request, "chord", None):
            ttl = self._outlast_chord(ttl)
        try:
            self._store_meta(meta, ttl)
        except EncodeError as error:
            if state not in states.EXCEPTION_STATES:
                raise  # Celery then stores this as the task's failure
            self._store_meta(_strip(meta) | {"result": self.encode_result(error, state)}, ttl)
        return result

    def _store_meta(self, meta: Meta, ttl: int | None) -> None:
        """A success is final. Otherwise, a task that runs again could take it back."""
        key, value = Key(self.get_key_for_task(meta["task_id"])), ensure_bytes(self.encode(meta))
        is_unique = meta["date_done"] is not None
        self._storage.put(key, value, ttl, is_final=self._is_success, is_unique=is_unique)

    def _is_success(self, value: bytes) -> bool:
        return bool(self.decode(value)["status"] == states.SUCCESS)

    # Waiting

    def get_many(
        self, task_ids: Any, timeout: float | None = None, interval: float = 0.5, **options: Any
    ) -> Iterator[tuple[str, Meta]]:
        """Yield the final state of each task. Wait through outages, until the timeout."""
        self._ensure_not_eager()

        def receive(value: bytes) -> Meta:
            meta: Meta = self.decode_result(value)
            if on_message := options.get("on_message"):
                on_message(meta)
            return meta

        timer = Timer(timeout, interval or _DEFAULT_INTERVAL_SECONDS, options.get("on_interval"))
        ids: dict[str, str] = {Key(self.get_key_for_task(id)): id for id in task_ids}
        yield from Wait(self._storage.db, ids, receive, timer)

    def wait_for_pending(
        self, result: Any, timeout: float | None = None, interval: float = 0.5, **options: Any
    ) -> Any:
        for _, meta in self.get_many({result.id}, timeout, interval, **options):
            result._maybe_set_cache(meta)
        if result.failed() and (on_interval := options.get("on_interval")):
            on_interval()  # raises the error of an earlier task, which is the cause of this one
        return result.maybe_throw(options.get("propagate", True), options.get("callback"))

    @cached_property
    def get_notifier(self) -> PerProcess[Notifier]:
        """A fork has no threads, and the parent calls back."""
        return PerProcess(partial(Notifier, self))

    # Chords

    def _get_chord(self, group_id: str) -> Chord:
        ttl = self._get_ttl(_CHORD_EXPIRES, _choose_longer(self._ttl, DEFAULT_TTL))
        return Chord(self, self._storage, group_id, ttl)

    def set_chord_size(self, group_id: str, chord_size: int) -> None:
        self._get_chord(group_id).set_size(chord_size)

    def add_to_chord(self, group_id: str, result: Any) -> None:
        self._get_chord(group_id).add(result.id)

    def apply_chord(self, header_result_args: Any, body: Any, **_: Any) -> None:
        """The parts alone do not show nested groups. Those of a generator must stay unread."""
        group_id, results = header_result_args
        is_lazy = isinstance(results, UserList)
        if not is_lazy and any(isinstance(result, GroupResult) for result in results):
            value = self.encode({"result": self.app.GroupResult(group_id, results).as_tuple()})
            key = Key(self.get_key_for_group(group_id))
            self._storage.put(key, ensure_bytes(value), self._outlast_chord(self._ttl))

    def on_chord_part_return(self, request: Any, state: str, result: Any, **_: Any) -> Any:
        if not (request.id and request.group):
            return None
        return self._get_chord(request.group).finish_part(request, state, result)


def _strip(meta: Meta) -> Meta:
    """Return a state without everything that a task can make large."""
    kept = {name: meta[name] for name in ("task_id", "status", "date_done")}
    return kept | {"traceback": None, "children": []}


extend_then(Backend)
