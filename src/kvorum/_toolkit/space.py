"""How full a store is, so that caches and tasks stop short of the quota, and locks keep working.

Before a write, ask `has_room` for the writer's `Level`. All clients that share connections share
one gauge, which asks the server every few seconds, and more often near a limit. The members'
files differ in size, and the first to reach the quota stops all writes, so the fullest one counts.

A server reports its size with a delay, and other processes write too. So a process uses only a
part of the free space at a time, and near a limit it pauses until the size includes its writes.
If a few simultaneous writes could reach the quota, their writers first count each other, by the
version of the key ``space/writers``.

A web request cannot afford those pauses, so the cache may write a little more whenever the size has
changed. With Kvorum, each such write changes it. This module is not public.
"""

from __future__ import annotations

import threading
from collections import deque
from enum import Enum, auto
from math import inf
from time import monotonic
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from weakref import WeakKeyDictionary

from kvorum._common.per_process import PerProcess
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client.backoff import log
from kvorum.client.errors import AccessDenied, Error, QuotaExceeded
from kvorum.client.internal import get_view, run_plan
from kvorum.client.operations import kv, transactions
from kvorum.client.plan import Endpoint, Plan, SleepStep
from kvorum.client.rpc_methods import IDEMPOTENT_TXN, STATUS
from kvorum.client.txn_ops import Get, Put

if TYPE_CHECKING:
    from kvorum.client import Client
    from kvorum.client.operations.kv import SessionWithOptions

OVERHEAD_BYTES: Final = 400
"""What a value needs in the store besides its own bytes: its keys, and their revisions."""
_ETCD_QUOTA_BYTES: Final = 2 << 30
"""etcd's default, for servers that do not report their quota."""
_NO_STATUS_MESSAGE: Final = (
    "this etcd gives its status only to root, so its size is unknown. Queues and caches keep to"
    " their shares of the quota, but cannot tell if history or other data fills the store: compact"
    " it regularly, or upgrade etcd"
)
_LAG_SECONDS: Final = 0.25
"""How long it takes until the reported size includes a write. etcd reports it after its next
commit, which comes every 0.1 seconds."""
_ASSUMED_WRITERS: Final = 16
"""How many processes may be writing as much as this one, without showing in the size yet."""
_FILL_BYTES_PER_SECOND: Final = 100 << 20
"""How fast others may fill the store. A reading is valid until they could have used up the room."""
_MIN_VALID_SECONDS: Final = 0.02
_MAX_VALID_SECONDS: Final = 5.0
_SAFE_SHARE: Final = 0.95
"""Of the quota, which a server compares with the size of its file, not with the size in use."""
_FRAGMENTED_SHARE: Final = 0.4
"""Of the quota. This much free space within the file may be in pieces that are too small to use."""
_ALL_MEMBERS_SHARE: Final = 0.25
"""Of the quota. While one member uses less, no other can be near a limit, so they are not asked."""
_MEMBER_TIMEOUT_SECONDS: Final = 1.0
_SILENCE_FACTOR: Final = 20
"""A member that fails to respond is left out for this many times as long as that took."""
_WRITERS_KEY: Final = "space/writers"
_WRITERS_TTL: Final = 60
_MAX_PAUSED_SECONDS: Final = 2 * _LAG_SECONDS
"""Per call, so that a thread gets its answer even if other threads keep writing."""
_CACHE_BYTES_PER_CHANGE: Final = 64 << 10
"""Kvorum's size shows writes at once, in steps of this many bytes. etcd's only changes when it
commits, and what all processes add until then fits between the cache's levels and that of tasks."""
_CACHE_PAUSE_SECONDS: Final = 0.005
"""About how long it takes until another thread's write changes the size."""


class Level(float, Enum):
    """The share of the quota at which a kind of writer stops. The rest is for locks,
    acknowledgments and deletions."""

    CACHE_LARGE = 0.73
    """Above the 70% at which the autopilot frees history, or a cache could stay off for an hour."""
    CACHE_SMALL = 0.78
    """The cache's small entries, on which rate limits depend."""
    NEW_WORK = 0.8
    """Messages from outside a task."""
    CLAIMS = 0.85
    """Workers stop taking more tasks."""
    RESERVE = 0.9
    """Results and messages of tasks that are already running."""

    @property
    def is_for_cache(self) -> bool:
        return self < Level.NEW_WORK


class Usage(NamedTuple):
    """What a server has reported, in bytes. ``quota`` is infinite if there is none."""

    used: int
    quota: float
    read_at: float
    """When the server was asked, on the monotonic clock."""
    free: int = 0
    """The unused space within the server's file."""
    is_reported: bool = True
    """False if the user may not read the status. The store then counts as empty."""

    @property
    def unusable(self) -> float:
        """The part of the file that a write cannot count on."""
        return self.used + min(self.free, _FRAGMENTED_SHARE * self.quota)

    def get_room(self, level: Level) -> float:
        # The levels have the same order for the file, but closer together, because it stays large
        # after a peak, until it is defragmented.
        file_share = _SAFE_SHARE - (Level.RESERVE - level) / 5
        return min(level * self.quota - self.used, file_share * self.quota - self.unusable)


class Verdict(Enum):
    FITS = auto()
    FULL = auto()
    UNCERTAIN = auto()
    """It depends on writes that the reported size does not include yet."""


def judge(room: float, size: int, unreported: int) -> Verdict:
    """Decide about a write of ``size`` bytes, after this process has written ``unreported``."""
    if size > room:
        return Verdict.FULL
    return Verdict.FITS if size + unreported * _ASSUMED_WRITERS <= room else Verdict.UNCERTAIN


def is_risky(usage: Usage, level: Level, size: int) -> bool:
    """Whether a write fits, but the store would be full if other processes did the same now."""
    headroom = min(_SAFE_SHARE * usage.quota - usage.used, usage.quota - usage.unusable)
    return size <= usage.get_room(level) and size * _ASSUMED_WRITERS > headroom


def get_valid_seconds(room: float) -> float:
    """Return for how long a reading can be trusted, if it has left this many bytes of room."""
    return min(max(room / _FILL_BYTES_PER_SECOND, _MIN_VALID_SECONDS), _MAX_VALID_SECONDS)


class Gauge:
    """The latest reading, and what this process has written that it may not include."""

    def __init__(self) -> None:
        self.usage = Usage(0, 0, -inf)
        self.skipped_until: dict[Endpoint, float] = {}
        self._lock = threading.RLock()
        self._writes: deque[tuple[float, int]] = deque()
        self._unreported = 0
        self._since_change = 0
        """The part of ``_unreported`` that was written since a reading showed another size."""

    def is_valid(self, level: Level) -> bool:
        usage = self.usage
        return monotonic() - usage.read_at < get_valid_seconds(usage.get_room(level))

    def update(self, usage: Usage) -> None:
        with self._lock:
            if usage.read_at < self.usage.read_at:
                return  # another thread has asked later
            has_changed = usage.used != self.usage.used
            self.usage = usage
            while self._writes and self._writes[0][0] < usage.read_at - _LAG_SECONDS:
                self._unreported -= self._writes.popleft()[1]
            self._since_change = 0 if has_changed else min(self._since_change, self._unreported)

    def take(self, level: Level, size: int, *, must_decide: bool = False) -> Verdict:
        """Count a write if it fits. With ``must_decide``, assume that nobody else is writing."""
        with self._lock:
            room = self.usage.get_room(level)
            if must_decide:
                verdict = judge(room - self._unreported, size, 0)
            elif level.is_for_cache and self._since_change < _CACHE_BYTES_PER_CHANGE:
                verdict = judge(room, size, 0)
            else:
                verdict = judge(room, size, self._unreported)
            if verdict is Verdict.FITS and size:
                self.count(size)
            return verdict

    def count(self, size: int) -> None:
        with self._lock:
            self._writes.append((monotonic(), size))
            self._unreported += size
            self._since_change += size


_gauges: Final[PerProcess[WeakKeyDictionary[object, Gauge]]] = PerProcess(WeakKeyDictionary)
"""A child starts with none, because at a fork, another thread may hold a gauge's lock."""


def _get_gauge(view: SessionWithOptions) -> Gauge:
    gauges = _gauges()
    if (gauge := gauges.get(view.session)) is None:
        gauge = gauges[view.session] = Gauge()
    return gauge


def _read(view: SessionWithOptions, gauge: Gauge) -> Plan[None]:
    read_at = monotonic()
    quota = view.session.settings.quota or _ETCD_QUOTA_BYTES
    try:
        status = yield from view.call(STATUS, pb.StatusRequest())
    except AccessDenied as error:
        if error.code != "PERMISSION_DENIED":
            raise
        if gauge.usage.is_reported:
            log.warning(_NO_STATUS_MESSAGE)
        gauge.update(Usage(0, quota, read_at, is_reported=False))
        return
    usage = _parse_usage(status, quota, read_at)
    if usage.used > _ALL_MEMBERS_SHARE * usage.quota:
        others = yield from _ask_other_members(view, gauge)
        usages = usage, *(_parse_usage(status, quota, read_at) for status in others)
        usage = min(usages, key=lambda one: one.get_room(Level.RESERVE))
    gauge.update(usage)


def _parse_usage(status: pb.StatusResponse, default_quota: int, read_at: float) -> Usage:
    quota = inf if status.dbSizeQuota < 0 else status.dbSizeQuota or default_quota
    used = status.dbSizeInUse
    return Usage(used, quota, read_at, free=max(status.dbSize - used, 0))


def _ask_other_members(view: SessionWithOptions, gauge: Gauge) -> Plan[list[pb.StatusResponse]]:
    session, statuses = view.session, []
    for endpoint in [one for one in session.endpoints if one is not session.endpoint]:
        if (started_at := monotonic()) < gauge.skipped_until.get(endpoint, -inf):
            continue
        # Most of the caller's time is for its write.
        timeout = min(_MEMBER_TIMEOUT_SECONDS, view.get_request_timeout() / 4)
        try:
            status = yield from session.call(STATUS, pb.StatusRequest(), timeout, at=endpoint)
        except Error:
            seconds = _SILENCE_FACTOR * (monotonic() - started_at)
            gauge.skipped_until[endpoint] = monotonic() + seconds
        else:
            if status.leader:  # a member that is cut off would report its old size forever
                statuses.append(status)
    return statuses


def count_write(view: SessionWithOptions, size: int) -> None:
    """Count a write again, because it comes so long after `has_room` that it is forgotten."""
    _get_gauge(view).count(size)


def plan_usage(view: SessionWithOptions) -> Plan[Usage]:
    gauge = _get_gauge(view)
    if not gauge.is_valid(Level.CLAIMS):
        yield from _read(view, gauge)
    return gauge.usage


def plan_settled_room(view: SessionWithOptions, level: Level, size: int) -> Plan[float]:
    """Return the room below a level. If it is close for ``size`` bytes, this waits for a reading
    that includes everything that anybody has written before the call."""
    gauge = _get_gauge(view)
    if not gauge.is_valid(level):
        yield from _read(view, gauge)
    if is_risky(gauge.usage, level, size):
        yield SleepStep(_LAG_SECONDS)
        yield from _read(view, gauge)
    return gauge.usage.get_room(level)


def plan_has_room(view: SessionWithOptions, level: Level, size: int) -> Plan[bool]:
    gauge = _get_gauge(view)
    if not gauge.is_valid(level):
        yield from _read(view, gauge)
    pause = _CACHE_PAUSE_SECONDS if level.is_for_cache else _LAG_SECONDS
    pauses = 0
    while not is_risky(gauge.usage, level, size):
        verdict = gauge.take(level, size, must_decide=pauses * pause > _MAX_PAUSED_SECONDS)
        if verdict is not Verdict.UNCERTAIN:
            return verdict is Verdict.FITS
        if pauses:  # the first time, a new reading may be enough
            yield SleepStep(pause)
        yield from _read(view, gauge)
        pauses += 1
    return (yield from _take_among_writers(view, gauge, level, size))


def _take_among_writers(
    view: SessionWithOptions, gauge: Gauge, level: Level, size: int
) -> Plan[bool]:
    """Count a write if it fits after those of others that the reported size may not include."""
    try:
        before = yield from kv.get(view, _WRITERS_KEY, None, None)
        yield SleepStep(_LAG_SECONDS)
        yield from _read(view, gauge)
        ops = Put(_WRITERS_KEY, "", ttl=_WRITERS_TTL), Get(_WRITERS_KEY)
        after = yield from transactions.commit(view, ops, (), (), method=IDEMPOTENT_TXN)
        writers = after.found[_WRITERS_KEY].version - (before.version if before else 0)
    except QuotaExceeded:
        return False
    except AccessDenied:  # the role only covers a recipe's name
        return gauge.take(level, size, must_decide=True) is Verdict.FITS
    if max(writers, 1) * size > gauge.usage.get_room(level):
        return False
    gauge.count(size)
    return True


def has_room(db: Client[Any], level: Level, size: int = 0) -> bool:
    """Return whether ``size`` more bytes fit below the level, and if so, count them as written.

    This never waits for space, but near the level it can take a second, and another for each member
    that has just gone silent. Raises the client's errors.
    """
    return run_plan(db, plan_has_room(get_view(db), level, size))


def get_usage(db: Client[Any]) -> Usage:
    """Return a reading that is a few seconds old at most, and newer if space is short. Raises the
    client's errors."""
    return run_plan(db, plan_usage(get_view(db)))


def make_full_error(level: Level, size: int) -> QuotaExceeded:
    """Return the error for a write that `has_room` has refused."""
    return QuotaExceeded(
        f"the store has no space for {size:,} more bytes, because the last {1 - level:.0%} of its"
        " quota are reserved. Let the workers catch up, let results expire sooner, compact and"
        " defragment the store, or run `kvorumctl config set quota-backend-bytes`"
    )
