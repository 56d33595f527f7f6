"""What a member knows about the health of its data, and what may change that."""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, StrEnum, auto
from typing import Final

from kvorum._common import errors
from kvorum._member.backend import CorruptDatabaseError, CorruptIndexFileError, CorruptRecordError
from kvorum._member.backend.errors import UnreadablePageError
from kvorum._member.server.errors import (
    BadDataDirectoryError,
    DivergedDatabaseError,
    LogLossError,
    UnverifiedDatabaseError,
)
from kvorum._member.server.repair.datadir_manifest import DataDirManifest


class HealthState(StrEnum):
    """The states from `UNVERIFIED` on are faults. They are stored in the manifest, and the next
    start has to resolve them."""

    HEALTHY = ""
    BLOCKED = "blocked"
    """The next entry has waited for a damaged record for more than an election timeout."""
    DISPUTED = "disputed"
    """A voter has different data, and no majority shows who is right."""
    STOPPED = "stopped"
    UNVERIFIED = "damaged"
    """The database may be damaged. A complete check of the closed file decides."""
    SUSPECT = "suspect"
    """The member has used a damaged database or index. Writes and compactions depend on them, so
    the records may be wrong even if they pass every check."""
    DIVERGED = "diverged"
    """The database has other data than the majority's."""
    LOG_LOST = "log_lost"
    """Another member has known of a vote or an entry that the log lacks. That member may have
    restarted and forgotten it, but it is still lost."""


class HealthEvent(Enum):
    APPLY_BLOCKED = auto()
    APPLY_RESUMED = auto()
    DISPUTE_BEGAN = auto()
    DISPUTE_ENDED = auto()
    MEMBER_STOPPED = auto()
    CHECK_FAILED = auto()
    CHECK_PASSED = auto()
    DAMAGE_CONFIRMED = auto()
    DIVERGENCE_CONFIRMED = auto()
    LOG_LOSS_REPORTED = auto()
    DATABASE_REPLACED = auto()
    DATABASE_SALVAGED = auto()
    LOG_LOSS_ACCEPTED = auto()


_State, _Event = HealthState, HealthEvent
_RUNNING: Final = frozenset((_State.HEALTHY, _State.BLOCKED, _State.DISPUTED))
_INTACT: Final = _RUNNING | {_State.STOPPED}
_BAD_DATABASE: Final = frozenset((_State.UNVERIFIED, _State.SUSPECT, _State.DIVERGED))

TRANSITIONS: Final = {
    _Event.APPLY_BLOCKED: ({_State.HEALTHY}, _State.BLOCKED),
    _Event.APPLY_RESUMED: ({_State.BLOCKED}, _State.HEALTHY),
    _Event.DISPUTE_BEGAN: ({_State.HEALTHY, _State.BLOCKED}, _State.DISPUTED),
    _Event.DISPUTE_ENDED: ({_State.DISPUTED}, _State.HEALTHY),
    _Event.MEMBER_STOPPED: (_RUNNING, _State.STOPPED),
    _Event.CHECK_FAILED: (_INTACT, _State.UNVERIFIED),
    _Event.CHECK_PASSED: ({_State.UNVERIFIED}, _State.HEALTHY),
    _Event.DAMAGE_CONFIRMED: (_INTACT | {_State.UNVERIFIED}, _State.SUSPECT),
    _Event.DIVERGENCE_CONFIRMED: (_INTACT | _BAD_DATABASE, _State.DIVERGED),
    _Event.LOG_LOSS_REPORTED: (_INTACT, _State.LOG_LOST),
    _Event.DATABASE_REPLACED: (_BAD_DATABASE, _State.HEALTHY),
    _Event.DATABASE_SALVAGED: ({_State.SUSPECT}, _State.HEALTHY),
    _Event.LOG_LOSS_ACCEPTED: ({_State.LOG_LOST}, _State.HEALTHY),
}
"""For each event: the states in which it counts, and the next state. In any other state it is
ignored, so a fault never hides a worse one."""

_REJECTION_ERRORS: Final = {
    _State.HEALTHY: None,
    _State.BLOCKED: errors.RepairInProgress,
    _State.DISPUTED: errors.Corrupt,
}


class DataHealth:
    """The health of the member with this manifest.

    ``rejection_error`` is the error with which the member must reject requests for keys, or None.
    The functions in ``listeners`` are called when it changes.
    """

    def __init__(self, manifest: DataDirManifest) -> None:
        self.rejection_error: type[errors.EtcdError] | None = None
        self.listeners: list[Callable[[], None]] = []
        self.on_unhealthy: Callable[[], None] | None = None
        """Called first in each transition to another state than `HealthState.HEALTHY`."""
        self.manifest = manifest
        try:
            self.state = HealthState(manifest.data.fault)
        except ValueError:  # the fault is from another release
            self.state = HealthState.SUSPECT

    @property
    def is_running(self) -> bool:
        return self.state in _RUNNING

    @property
    def may_send_data(self) -> bool:
        """Whether other members may copy this member's records or its database."""
        return self.state in (HealthState.HEALTHY, HealthState.BLOCKED)

    def handle(self, event: HealthEvent) -> None:
        """Make the event's transition, if there is one. If a fault begins or ends, this blocks
        until that is on disk, and may raise OSError."""
        sources, state = TRANSITIONS[event]
        if self.state not in sources:
            return
        if state is not HealthState.HEALTHY and self.on_unhealthy is not None:
            self.on_unhealthy()
        if not {self.state, state} <= _INTACT:
            self.manifest.update(fault=state)
        self.state = state
        if state in _RUNNING:
            self.rejection_error = _REJECTION_ERRORS[state]
            for listener in self.listeners:
                listener()

    def record_failure(self, error: BaseException) -> BaseException:
        """If ``error`` shows a fault, record it for the next start. Return the error with which the
        member must stop: ``error`` itself, unless the manifest cannot be written."""
        try:
            self.handle(_classify_failure(error))
        except OSError as failure:
            return BadDataDirectoryError(
                f"{error}. The next start would not know that, because {self.manifest.path} cannot"
                f" be written ({failure}). Fix the disk, then replace this member or restore a"
                " backup"
            )
        return error


def _classify_failure(error: BaseException) -> HealthEvent:
    if isinstance(error, LogLossError):
        return HealthEvent.LOG_LOSS_REPORTED
    if isinstance(error, DivergedDatabaseError):
        return HealthEvent.DIVERGENCE_CONFIRMED
    if isinstance(error, UnverifiedDatabaseError | UnreadablePageError):
        return HealthEvent.CHECK_FAILED
    is_bad_index = isinstance(error, CorruptIndexFileError) and not error.is_harmless
    if is_bad_index or isinstance(error, CorruptDatabaseError | CorruptRecordError):
        return HealthEvent.DAMAGE_CONFIRMED
    return HealthEvent.MEMBER_STOPPED


def is_corruption_error(error: BaseException) -> bool:
    """Whether a running member's error is about damage, which the next start repairs or
    explains."""
    return isinstance(
        error, LogLossError | CorruptDatabaseError | CorruptRecordError | CorruptIndexFileError
    )
