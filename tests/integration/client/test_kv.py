"""Tests for reading and writing keys. They run against Kvorum and each etcd version."""

from __future__ import annotations

import json
import pickle
import time
from collections.abc import Callable

import pytest

from harness.hide_nonportable_apis import posix_only
from harness.member_process import MemberProcess
from kvorum import Client, Compacted, Entry, InvalidRequest, LeaseLost, OutcomeUnknown, Put
from kvorum._common.errors import Code
from kvorum._wire.http2.core.grpc_headers import RpcError
from kvorum.client.blocking.connection import Connection
from kvorum.client.plan import RpcAttemptStep

pytestmark = pytest.mark.realtime


def test_entry_has_value_and_metadata(db: Client) -> None:
    assert db.get("a") is None
    first = db.put("a", '{"x": 1}')
    second = db.put("a", json.dumps({"x": 2}))
    assert second > first
    entry = db.get("a")
    assert entry == Entry("a", b'{"x": 2}', first, second, 2, 0)
    assert entry.json() == {"x": 2}
    assert entry.text == '{"x": 2}'
    old = db.get("a", revision=first)
    assert old is not None
    assert old.json() == {"x": 1}
    assert pickle.loads(pickle.dumps(entry)) == entry


def test_default_gives_placeholder_entry_for_missing_key(db: Client) -> None:
    entry = db.get("none", default="7")
    assert (entry.key, entry.text, entry.version, entry.mod_revision) == ("none", "7", 0, 0)
    db.put("none", "8")
    assert db.get("none", default="7").text == "8"


def test_binary_keys_round_trip(db: Client) -> None:
    raw = b"\xff\x00caf\xc3\xa9\x80"
    db.put(raw, b"\xff")
    (entry,) = db.range()
    assert entry.key == raw.decode("utf-8", "surrogateescape")
    assert db.get(entry.key) == db.get(raw) == entry
    assert db.delete(entry.key) == 1


def test_range_is_sorted_and_reads_one_revision(db: Client) -> None:
    names = [f"k{n:04}" for n in range(300)]
    assert db.put_many((name, name) for name in names) == 300
    entries = db.range(prefix="k")
    first = next(entries)
    db.delete(prefix="k01")
    db.put("k0299", "changed")
    assert [first.key, *(entry.key for entry in entries)] == names
    assert [entry.key for entry in db.range(prefix="k", reverse=True, limit=3)] == names[:-4:-1]
    assert [entry.key for entry in db.range(start="k0005", end="k0008")] == names[5:8]
    assert [entry.key for entry in db.range(start="k0298", end=None)] == names[298:]
    assert list(db.range(limit=0)) == []
    assert db.count() == db.count(prefix="k") == 200
    assert db.count(start="k0000", end="k0010") == 10


def test_reverse_range_spans_multiple_pages(db: Client) -> None:
    names = [f"{n:05}" for n in range(3000)]
    db.put_many((name, "") for name in names)
    assert [entry.key for entry in db.range(reverse=True)] == names[::-1]


def test_put_many_keeps_the_order_of_writes_to_one_key(db: Client) -> None:
    pairs = [(f"k{n % 7}", str(n)) for n in range(1000)]
    assert db.put_many(pairs) == 1000
    assert {entry.key: entry.text for entry in db.range()} == dict(pairs)


def test_put_many_takes_a_dictionary(db: Client) -> None:
    pairs = {"ab": "1", "c": "2"}
    assert db.put_many(pairs) == 2
    assert {entry.key: entry.text for entry in db.range()} == pairs


def test_put_many_handles_megabyte_values(db: Client) -> None:
    value = b"x" * 1_000_000
    assert db.put_many((str(n), value) for n in range(4)) == 4
    assert sum(len(entry.value) for entry in db.range()) == 4_000_000


def test_delete_returns_number_of_deleted_keys(db: Client) -> None:
    db.put_many((key, "") for key in "abcde")
    assert db.delete("a") == 1
    assert db.delete("a") == 0
    assert db.delete(start="b", end="d") == 2
    assert db.delete(start="", end=None) == 2


def test_ambiguous_arguments_are_rejected(db: Client) -> None:
    with pytest.raises(ValueError, match="every key"):
        db.delete(prefix="")
    with pytest.raises(TypeError):
        db.delete()
    with pytest.raises(TypeError):
        db.delete("a", prefix="b")
    with pytest.raises(TypeError):
        db.delete(start="a")
    with pytest.raises(ValueError, match="empty"):
        db.get("")
    with pytest.raises(ValueError, match="cannot be combined"):
        db.put("a", "", ttl=5, lease=7)
    with pytest.raises(ValueError, match="ttl must be at least 1"):
        db.put("a", "", ttl=0)
    with pytest.raises(ValueError, match="this end= excludes every key"):
        db.count(start="", end="")


def test_very_long_timeout_does_not_overflow(server: MemberProcess) -> None:
    """The client must cap its socket timeouts. The OS stores a timeout as a 32-bit number of
    milliseconds, so a very long one would wrap around."""
    with Client(server.endpoint, timeout=2**32 / 1000 + 1) as db:
        db.revision()
        [[connection]] = db._transport._idle.values()
        assert (connection._socket.gettimeout() or 0) * 1000 < 2**31


def test_namespace_sees_only_its_own_keys(db: Client) -> None:
    inner = db.namespace("in/")
    db.put("in", "outside")
    db.put("in0", "outside")  # sorts directly after all keys with the prefix in/
    inner.put("a", "1")
    assert [entry.key for entry in inner.range()] == ["a"]
    assert [entry.key for entry in inner.range(start="", end=None)] == ["a"]
    assert [entry.key for entry in db.range()] == ["in", "in/a", "in0"]
    assert inner.delete(start="", end=None) == 1
    assert db.count() == 2


def test_closing_namespace_leaves_client_open(db: Client) -> None:
    with db.namespace("in/") as inner:
        inner.put("a", "1")
    assert db.get("in/a", default="").text == "1"


def test_keys_with_same_ttl_share_lease(db: Client) -> None:
    for name in "abc":
        db.put(name, "", ttl=60)
    db.put("d", "", ttl=61)
    leases = [entry.lease for entry in db.range()]
    assert leases[0]
    assert leases[0] == leases[1] == leases[2] != leases[3]


@posix_only("clock_gettime")
def test_shared_lease_ages_during_suspend(db: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    db.put("a", "", ttl=60)
    clock = time.clock_gettime
    monkeypatch.setattr(time, "clock_gettime", lambda clock_id: clock(clock_id) + 60)
    db.put("b", "", ttl=60)
    assert len({entry.lease for entry in db.range()}) == 2


def test_revoked_shared_lease_is_replaced(db: Client, revoke_lease: Callable[[int], None]) -> None:
    db.put("a", "", ttl=60)
    entry = db.get("a", default="")
    with db.lease(ttl=60) as other:
        db.put("b", "", lease=other)
        db.put("c", "", lease=other.id)
    assert db.count() == 1  # b and c were deleted with their lease
    with pytest.raises(LeaseLost):
        db.put("b", "", lease=other)
    with pytest.raises(LeaseLost):
        db.put("c", "", lease=other.id)
    revoke_lease(entry.lease)
    db.put("a", "again", ttl=60)
    assert db.get("a", default="").text == "again"


def test_compacted_error_reports_oldest_revision(db: Client) -> None:
    first = db.put("a", "1")
    last = db.put("a", "2")
    db.cluster.compact(last)
    with pytest.raises(Compacted) as exc_info:
        db.get("a", revision=first)
    assert exc_info.value.revision == last
    with pytest.raises(Compacted) as exc_info:
        list(db.range(revision=first))
    assert exc_info.value.revision == last


def test_rejected_request_has_etcd_code_and_message(db: Client) -> None:
    with pytest.raises(InvalidRequest) as exc_info:
        db.get("a", revision=1 << 40)
    assert exc_info.value.code == "OUT_OF_RANGE"
    assert exc_info.value.message == "etcdserver: mvcc: required revision is a future revision"
    with pytest.raises(InvalidRequest) as exc_info:
        db.put("a", b"x" * 2_000_000)
    assert "too large" in exc_info.value.message or "larger than max" in exc_info.value.message


def test_with_options_enables_serializable_reads(db: Client) -> None:
    db.put("a", "1")
    serializable = db.with_options(serializable=True, timeout=1)
    assert serializable.get("a") == db.get("a")
    assert serializable.count() == 1
    with pytest.raises(ValueError, match="above 0"):
        db.with_options(timeout=0)


WRITE_CALLS: dict[str, Callable[[Client, bool], object]] = {
    "put": lambda db, retry: db.put("k", "x", retry=retry),
    "commit": lambda db, retry: db.commit(Put("k", "x"), retry=retry),
    "delete": lambda db, retry: db.delete("k", retry=retry),
}


@pytest.mark.slow
@pytest.mark.parametrize("code", [Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED])
@pytest.mark.parametrize("write", WRITE_CALLS)
def test_write_with_unknown_outcome_is_resent_only_with_retry(
    db: Client, monkeypatch: pytest.MonkeyPatch, write: str, code: Code
) -> None:
    """DEADLINE_EXCEEDED also counts as an unknown outcome, because a server that has no leader can
    return that error and still apply the write later."""
    dropped: list[str] = []
    max_dropped = 1
    original_call = Connection.call

    def drop_response(connection: Connection, send: RpcAttemptStep) -> bytes:
        response = original_call(connection, send)
        if len(dropped) < max_dropped:
            dropped.append(send.path)
            raise RpcError(code, "the response was lost")
        return response

    db.put("k", "")
    monkeypatch.setattr(Connection, "call", drop_response)
    with pytest.raises(OutcomeUnknown):
        WRITE_CALLS[write](db, False)
    dropped.clear()
    WRITE_CALLS[write](db, True)
    assert len(dropped) == 1
    max_dropped = 1000
    with pytest.raises(OutcomeUnknown):
        WRITE_CALLS[write](db.with_options(timeout=1), True)
    assert len(dropped) > 1
