"""The active alarms, in memory and in the ``alarm`` bucket."""

from __future__ import annotations

from typing import Final

from kvorum._common.types import BucketStore, MemberID
from kvorum._wire.pb import etcdserverpb as pb

_ALARM_NAMES: Final[dict[int, str]] = {number: name for name, number in pb.AlarmType.items()}


def get_alarm_name(alarm_type: int) -> str:
    """Return ``NOSPACE`` or ``CORRUPT``, or the number as text if only later versions know this
    alarm."""
    return _ALARM_NAMES.get(alarm_type, str(alarm_type))


class AlarmStore:
    """The active alarms, at most one per kind and member."""

    def __init__(self, backend: BucketStore) -> None:
        self._backend = backend
        self._active: dict[tuple[int, int], pb.AlarmMember] = {}  # by kind and member

    def restore(self) -> None:
        """Replace all alarms with those in the backend."""
        self._active.clear()
        for key, _ in self._backend.range("alarm", b"", None):
            alarm = pb.AlarmMember.FromString(key)
            self._active[alarm.alarm, alarm.memberID] = alarm

    def activate(self, member: MemberID, alarm_type: int) -> pb.AlarmMember:
        """Raise an alarm and return it. Does nothing if it is already active."""
        existing = self._active.get((alarm_type, member))
        if existing is not None:
            return existing
        alarm = pb.AlarmMember(memberID=member, alarm=alarm_type)  # type: ignore[arg-type]
        self._active[alarm_type, member] = alarm
        # As in etcd, the key contains the whole alarm, and the value is empty.
        self._backend.put("alarm", alarm.SerializeToString(), b"")
        return alarm

    def deactivate(self, member: MemberID, alarm_type: int) -> pb.AlarmMember | None:
        """Deactivate an alarm and return it. Returns None if it was not active."""
        alarm = self._active.pop((alarm_type, member), None)
        if alarm is not None:
            self._backend.delete("alarm", alarm.SerializeToString())
        return alarm

    def get(self, alarm_type: int = 0) -> list[pb.AlarmMember]:
        """Return the alarms of a kind, or all if it is 0 (NONE), sorted by kind and member."""
        # Sort them, so that all members return the same response.
        return [self._active[key] for key in sorted(self._active) if alarm_type in (0, key[0])]

    def is_active(self, alarm_type: int) -> bool:
        """Whether any member has raised an alarm of this kind."""
        return any(key[0] == alarm_type for key in self._active)
