from __future__ import annotations

from collections.abc import Iterator

import pytest

from kvorum._common.types import MemberID
from kvorum._member.alarm import AlarmStore, get_alarm_name
from kvorum._wire.pb import etcdserverpb as pb

MEMBER_1, MEMBER_2 = MemberID(1), MemberID(2**64 - 1)


class FakeBackend:
    """A fake backend that stores the ``alarm`` bucket in a dict and counts writes."""

    def __init__(self) -> None:
        self.alarms: dict[bytes, bytes] = {}
        self.writes = 0

    def put(self, bucket: str, key: bytes, value: bytes) -> None:
        assert (bucket, value) == ("alarm", b"")
        self.alarms[key] = value
        self.writes += 1

    def delete(self, bucket: str, key: bytes) -> None:
        assert bucket == "alarm"
        del self.alarms[key]
        self.writes += 1

    def range(self, bucket: str, lo: bytes, hi: bytes | None) -> Iterator[tuple[bytes, bytes]]:
        assert (bucket, lo, hi) == ("alarm", b"", None)
        return iter(sorted(self.alarms.items()))


@pytest.fixture
def backend() -> FakeBackend:
    return FakeBackend()


@pytest.fixture
def store(backend: FakeBackend) -> AlarmStore:
    return AlarmStore(backend)


def to_type_member_pairs(alarms: list[pb.AlarmMember]) -> list[tuple[int, int]]:
    return [(alarm.alarm, alarm.memberID) for alarm in alarms]


def test_new_store_has_no_alarms(store: AlarmStore) -> None:
    assert store.get() == []
    assert not store.is_active(pb.NOSPACE)
    assert store.deactivate(MEMBER_1, pb.NOSPACE) is None


def test_alarm_is_stored_as_record_key(store: AlarmStore, backend: FakeBackend) -> None:
    store.activate(MEMBER_1, pb.NOSPACE)
    assert list(backend.alarms) == [b"\x08\x01\x10\x01"]
    store.activate(MEMBER_2, pb.CORRUPT)
    assert pb.AlarmMember.FromString(sorted(backend.alarms)[1]) == pb.AlarmMember(
        memberID=MEMBER_2, alarm=pb.CORRUPT
    )


def test_active_alarm_is_not_rewritten(store: AlarmStore, backend: FakeBackend) -> None:
    first = store.activate(MEMBER_1, pb.NOSPACE)
    assert store.activate(MEMBER_1, pb.NOSPACE) == first
    assert backend.writes == 1


def test_alarms_are_tracked_per_member(store: AlarmStore) -> None:
    store.activate(MEMBER_2, pb.NOSPACE)
    store.activate(MEMBER_1, pb.NOSPACE)
    store.activate(MEMBER_1, pb.CORRUPT)
    assert to_type_member_pairs(store.get()) == [
        (pb.NOSPACE, MEMBER_1),
        (pb.NOSPACE, MEMBER_2),
        (pb.CORRUPT, MEMBER_1),
    ]
    assert to_type_member_pairs(store.get(pb.NOSPACE)) == [
        (pb.NOSPACE, MEMBER_1),
        (pb.NOSPACE, MEMBER_2),
    ]
    deactivated = store.deactivate(MEMBER_1, pb.NOSPACE)
    assert deactivated == pb.AlarmMember(memberID=MEMBER_1, alarm=pb.NOSPACE)
    assert store.is_active(pb.NOSPACE)  # still active for the other member
    store.deactivate(MEMBER_2, pb.NOSPACE)
    assert not store.is_active(pb.NOSPACE)
    assert store.is_active(pb.CORRUPT)


def test_deactivating_inactive_alarm_writes_nothing(
    store: AlarmStore, backend: FakeBackend
) -> None:
    store.activate(MEMBER_1, pb.NOSPACE)
    for member, alarm_type in ((MEMBER_2, pb.NOSPACE), (MEMBER_1, pb.CORRUPT), (MEMBER_1, pb.NONE)):
        assert store.deactivate(member, alarm_type) is None
    assert backend.writes == 1
    assert to_type_member_pairs(store.get()) == [(pb.NOSPACE, MEMBER_1)]


def test_restore_loads_active_alarms(store: AlarmStore, backend: FakeBackend) -> None:
    store.activate(MEMBER_1, pb.CORRUPT)
    store.activate(MEMBER_2, pb.NOSPACE)
    store.activate(MEMBER_1, pb.NOSPACE)
    store.deactivate(MEMBER_1, pb.NOSPACE)
    restored = AlarmStore(backend)
    restored.restore()
    assert restored.get() == store.get()
    assert restored.deactivate(MEMBER_2, pb.NOSPACE) is not None
    assert list(backend.alarms) == [b"\x08\x01\x10\x02"]


def test_unknown_alarm_type_is_preserved(store: AlarmStore, backend: FakeBackend) -> None:
    store.activate(MEMBER_1, 9)
    restored = AlarmStore(backend)
    restored.restore()
    assert to_type_member_pairs(restored.get(9)) == [(9, MEMBER_1)]
    assert restored.is_active(9)


def test_alarm_name_falls_back_to_number() -> None:
    assert [get_alarm_name(alarm_type) for alarm_type in (0, 1, 2, 3, -1)] == [
        "NONE",
        "NOSPACE",
        "CORRUPT",
        "3",
        "-1",
    ]
