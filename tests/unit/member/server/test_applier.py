"""Tests for the applier: how committed entries change the state, and what callers receive."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from kvorum._common import errors
from kvorum._common.types import Index, LeaseID, MemberID, Term
from kvorum._member.raft.types import ConfChange, ConfState, Entry, EntryType
from kvorum._member.server.consensus import proposer as proposer_module
from kvorum._member.server.consensus.proposer import CONF_CHANGE
from kvorum._member.server.consensus.request_codec import decode_request, encode_request
from kvorum._member.server.errors import ApplyError
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb import membershippb
from kvorum._wire.pb.varint import encode_varint
from tests.unit.member.server.applier_harness import (
    CLUSTER_ID,
    LOCAL_ID,
    REQUEST_KINDS,
    ApplierHarness,
    fake_apply_conf_change,
    generate_random_log,
    make_bootstrap_entry,
    strip_local_proposals,
)
from tests.unit.member.server.caller_and_store_fixtures import RecordingCaller


@pytest.fixture
def harness(tmp_path: Path) -> Iterator[ApplierHarness]:
    """A member that has applied its bootstrap entries."""
    harness = ApplierHarness(tmp_path / "a")
    harness.apply([make_bootstrap_entry(), Entry(Term(2), Index(2), EntryType.NORMAL, b"")])
    yield harness
    harness.close()


@pytest.fixture
def harness_factory(tmp_path: Path) -> Iterator[Callable[..., ApplierHarness]]:
    harnesses: list[ApplierHarness] = []

    def create_harness(name: str, **settings: Any) -> ApplierHarness:
        harnesses.append(ApplierHarness(tmp_path / name, **settings))
        return harnesses[-1]

    yield create_harness
    for harness in harnesses:
        harness.close()


def make_header(revision: int) -> pb.ResponseHeader:
    return pb.ResponseHeader(
        cluster_id=CLUSTER_ID, member_id=LOCAL_ID, revision=revision, raft_term=2
    )


def parse_response(caller: RecordingCaller, message_type: Any) -> Any:
    return message_type.FromString(caller.message)


# Every kind of request


@pytest.mark.parametrize(
    ("request_", "error"),
    [
        (pb.PutRequest(key=b"k", lease=5), errors.LeaseNotFound),
        (pb.PutRequest(key=b"k", lease=5, prev_kv=True), errors.LeaseNotFound),
        (pb.PutRequest(key=b"k", ignore_value=True), errors.KeyNotFound),
        (pb.PutRequest(key=b"k", ignore_lease=True), errors.KeyNotFound),
        (
            pb.TxnRequest(success=[pb.RequestOp(request_put=pb.PutRequest(key=b"k", lease=5))]),
            errors.LeaseNotFound,
        ),
        (pb.CompactionRequest(revision=2), errors.FutureRev),
        (pb.CompactionRequest(revision=-1), errors.Compacted),
        (pb.LeaseRevokeRequest(ID=5), errors.LeaseNotFound),
        (pb.LeaseGrantRequest(ID=5, TTL=10**10), errors.LeaseTTLTooLarge),
        (pb.LeaseGrantRequest(ID=0, TTL=5), errors.LeaseNotFound),
    ],
)
def test_rejected_request_changes_nothing(
    harness: ApplierHarness, request_: Any, error: type[errors.EtcdError]
) -> None:
    caller = harness.propose_and_apply(request_)
    assert caller.responses == [(error.code, error.message)]
    assert harness.state.store.rev == 1
    assert harness.applier.index == 3  # the request failed, but its entry still counts as applied
    assert harness.propose_and_apply(pb.PutRequest(key=b"k")).message


def test_member_attributes_cluster_version_and_downgrade_info_are_applied(
    harness: ApplierHarness,
) -> None:
    attributes = membershippb.Attributes(name="new", client_urls=["http://c:1"])
    harness.propose_and_apply(
        membershippb.ClusterMemberAttrSetRequest(member_ID=LOCAL_ID, member_attributes=attributes)
    )
    member = harness.cluster.members[LOCAL_ID]
    assert (member.name, member.client_urls) == ("new", ("http://c:1",))
    harness.propose_and_apply(membershippb.ClusterVersionSetRequest(ver="3.7.0"))
    assert harness.cluster.version == "3.7.0"
    harness.propose_and_apply(membershippb.DowngradeInfoSetRequest(enabled=True, ver="3.6.0"))
    assert harness.cluster.downgrade_target == "3.6.0"
    harness.propose_and_apply(membershippb.DowngradeInfoSetRequest(enabled=False))
    assert harness.cluster.downgrade_target == ""


# Callers


def test_batch_counts_requests_by_kind(harness: ApplierHarness) -> None:
    for request in (pb.PutRequest(key=b"a"), pb.PutRequest(key=b"b"), pb.TxnRequest()):
        harness.propose(request)
    entries = harness.take_entries()
    assert harness.apply(entries).counts == {"put": 2, "txn": 1}
    assert harness.applier.index == entries[-1].index
    assert [entry.local for entry in entries] == [None] * 3  # the log does not retain requests
    assert harness.proposer.pending == {}


def test_batch_may_end_after_potentially_slow_request(harness: ApplierHarness) -> None:
    delete_range = pb.DeleteRangeRequest(key=b"a")
    simple_put = pb.PutRequest(key=b"a", value=b"1")
    harness.proposer.propose("put", simple_put, RecordingCaller())
    for request in (delete_range, pb.PutRequest(key=b"b")):
        harness.propose(request)
    entries = harness.take_entries()
    first = harness.applier.apply(entries, fake_apply_conf_change, deadline=0.0)
    assert first.counts == {"put": 1, "delete_range": 1}
    assert harness.apply(entries[2:]).counts == {"put": 1}


def test_large_delete_takes_several_batches_but_is_published_once(harness: ApplierHarness) -> None:
    for number in range(2500):
        harness.propose(pb.PutRequest(key=b"k%d" % number))
    harness.apply(harness.take_entries())
    harness.propose(pb.DeleteRangeRequest(key=b"k", range_end=b"l"))
    harness.propose(pb.PutRequest(key=b"later"))
    entries = harness.take_entries()
    batches = [harness.applier.apply(entries, fake_apply_conf_change, 0.0) for _ in range(3)]
    assert {(batch.index, len(batch.changes)) for batch in batches} == {(entries[0].index - 1, 0)}
    # The batch ends here, so that a commit can start before the next transaction does.
    last = harness.applier.apply(entries, fake_apply_conf_change)
    assert last.index == entries[0].index
    assert 1000 <= len(last.changes) < 2000
    assert [bulk.count for bulk in last.bulk_deletes] == [2500 - len(last.changes)]


def test_compaction_is_not_batched_with_deferred_response(harness: ApplierHarness) -> None:
    for number in range(1100):
        harness.propose(pb.PutRequest(key=b"k%d" % number))
    revision = harness.apply(harness.take_entries()).revision
    harness.propose(pb.DeleteRangeRequest(key=b"k", range_end=b"l", prev_kv=True))
    harness.propose(pb.CompactionRequest(revision=revision + 1))
    assert harness.applier.apply(harness.take_entries(), fake_apply_conf_change).counts == {
        "delete_range": 1
    }


def test_rejected_requests_are_counted_separately(harness: ApplierHarness) -> None:
    requests = (
        pb.PutRequest(key=b"a", lease=5),
        pb.PutRequest(key=b"a"),
        pb.CompactionRequest(revision=2),
        # This revision is already compacted, but etcd still counts the request as successful.
        pb.CompactionRequest(revision=1),
        pb.CompactionRequest(revision=9),
    )
    for request in requests:
        harness.propose(request)
    counts = harness.apply(harness.take_entries()).counts
    assert counts == {"refused put": 1, "put": 1, "compaction": 2, "refused compaction": 1}


def test_timed_out_request_is_applied_without_second_response(harness: ApplierHarness) -> None:
    for decoded in (True, False):
        caller = harness.propose(pb.PutRequest(key=b"k"))
        entries = harness.take_entries()
        harness.proposer.expire(1.0, lambda *_: errors.Timeout)
        assert caller.error_message == errors.Timeout.message
        harness.apply(entries if decoded else strip_local_proposals(entries))
        assert len(caller.responses) == 1
    caller = harness.propose(pb.LeaseRevokeRequest(ID=1))
    entries = harness.take_entries()
    harness.proposer.expire(1.0, lambda *_: errors.Timeout)
    harness.apply(entries)
    assert caller.error_message == errors.Timeout.message
    assert harness.state.store.rev == 3


def test_request_decoded_from_log_is_matched_to_its_caller(harness: ApplierHarness) -> None:
    """This happens when a follower forwards a request and the leader replicates it back."""
    good, bad = (
        harness.propose(pb.PutRequest(key=b"k")),
        harness.propose(pb.LeaseRevokeRequest(ID=1)),
    )
    counts = harness.apply(strip_local_proposals(harness.take_entries())).counts
    assert counts == {"put": 1, "refused lease_revoke": 1}
    assert parse_response(good, pb.PutResponse).header == make_header(2)
    assert bad.error_message == errors.LeaseNotFound.message


@pytest.mark.interpreted_only
def test_forwarded_request_is_not_decoded_twice(
    harness: ApplierHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    caller = harness.propose(pb.PutRequest(key=b"k"))
    entries = harness.take_entries()
    harness.proposer.record_forwarded(entries)
    remote_entry = Entry(Term(2), Index(3), EntryType.NORMAL, entries[0].data[:-1] + b"\x01")
    entries[0].index = Index(4)
    decoded: list[bytes] = []
    decode = proposer_module.decode_request_fast

    def record_decode(data: bytes) -> Any:
        decoded.append(data)
        return decode(data)

    monkeypatch.setattr(proposer_module, "decode_request_fast", record_decode)
    harness.apply(strip_local_proposals([remote_entry, *entries]))
    assert decoded == [remote_entry.data]  # Only the entry from the other member had to be decoded.
    assert parse_response(caller, pb.PutResponse).header == make_header(3)
    assert not harness.proposer.forwarded
    assert not harness.proposer.pending


def test_conf_change_dropped_by_raft_is_rejected(harness: ApplierHarness) -> None:
    caller = RecordingCaller()
    harness.proposer.propose_conf_change(ConfChange(node_id=MemberID(9)), caller)
    (entry,) = harness.proposer.conf_changes
    empty = Entry(Term(2), Index(harness.applier.index + 1), local=entry.local)
    harness.apply([empty])
    assert caller.error_message == errors.RequestTooManyRequests.message


# Unsupported and invalid entries


def test_every_request_type_has_a_handler(harness: ApplierHarness) -> None:
    fields = {field.name for field in pb.InternalRaftRequest.DESCRIPTOR.fields}
    assert set(harness.state_machine.build_handlers()) == fields - {"ID", "header"} | {CONF_CHANGE}


@pytest.mark.parametrize(
    ("entry", "error_type", "message"),
    [
        (Entry(Term(2), Index(3), EntryType.CONF_CHANGE_V2, b""), ApplyError, "entry 3"),
        (Entry(Term(2), Index(4), EntryType.NORMAL, b""), AssertionError, "4, 2"),
        (Entry(Term(2), Index(2), EntryType.NORMAL, b""), AssertionError, "2, 2"),
        (Entry(Term(2), Index(3), EntryType.NORMAL, b"\xa2\x06\0"), ApplyError, "not 0"),
    ],
)
def test_unappliable_entry_is_fatal(
    harness: ApplierHarness, entry: Entry, error_type: type[Exception], message: str
) -> None:
    with pytest.raises(error_type, match=message):
        harness.apply([entry])
    assert harness.applier.index == 2


# Alarms

GRANT_REQUEST = pb.LeaseGrantRequest(ID=9, TTL=60)
PUT_REQUEST = pb.PutRequest(key=b"k")
RANGE_OP = pb.RequestOp(request_range=pb.RangeRequest(key=b"k"))
DELETE_OP = pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=b"k"))
WRITE_REQUESTS: list[Any] = [
    PUT_REQUEST,
    pb.PutRequest(key=b"k", prev_kv=True),
    pb.TxnRequest(success=[pb.RequestOp(request_put=PUT_REQUEST)]),
    # This transaction is rejected even though its put is in the branch that is not taken.
    pb.TxnRequest(failure=[pb.RequestOp(request_put=PUT_REQUEST)]),
    GRANT_REQUEST,
]
SPACE_FREEING_REQUESTS: list[Any] = [
    pb.DeleteRangeRequest(key=b"k"),
    pb.TxnRequest(success=[DELETE_OP, RANGE_OP]),
    pb.CompactionRequest(revision=2),
    pb.LeaseRevokeRequest(ID=5),
]
MAINTENANCE_REQUESTS: list[Any] = [
    pb.LeaseCheckpointRequest(),
    pb.AlarmRequest(action=pb.AlarmRequest.GET),
    membershippb.ClusterVersionSetRequest(ver="3.7.0"),
]


def raise_alarm(harness: ApplierHarness, alarm: int) -> None:
    activate = pb.AlarmRequest.ACTIVATE
    harness.propose_and_apply(pb.AlarmRequest(action=activate, memberID=1, alarm=alarm))


@pytest.fixture
def populated_harness(harness: ApplierHarness) -> ApplierHarness:
    harness.propose_and_apply(pb.LeaseGrantRequest(ID=5, TTL=60))
    for _ in range(2):
        harness.propose_and_apply(PUT_REQUEST)
    return harness


@pytest.mark.parametrize("request_", WRITE_REQUESTS)
def test_nospace_alarm_rejects_writes(populated_harness: ApplierHarness, request_: Any) -> None:
    raise_alarm(populated_harness, pb.NOSPACE)
    assert populated_harness.propose_and_apply(request_).error_message == errors.NoSpace.message
    assert populated_harness.state.store.rev == 3
    assert not populated_harness.state.lessor.has_lease(LeaseID(9))
    # The alarm is already active, so it is not raised again.
    assert populated_harness.nospace_alarm_count == 0
    deactivate = pb.AlarmRequest.DEACTIVATE
    populated_harness.propose_and_apply(
        pb.AlarmRequest(action=deactivate, memberID=1, alarm=pb.NOSPACE)
    )
    assert populated_harness.propose_and_apply(request_).message


@pytest.mark.parametrize("request_", [*SPACE_FREEING_REQUESTS, *MAINTENANCE_REQUESTS])
def test_nospace_alarm_allows_deletes_and_maintenance(
    populated_harness: ApplierHarness, request_: Any
) -> None:
    raise_alarm(populated_harness, pb.NOSPACE)
    assert populated_harness.propose_and_apply(request_).message


@pytest.mark.parametrize("request_", [*WRITE_REQUESTS, *SPACE_FREEING_REQUESTS])
def test_corrupt_alarm_rejects_data_changes(
    populated_harness: ApplierHarness, request_: Any
) -> None:
    raise_alarm(populated_harness, pb.NOSPACE)
    raise_alarm(populated_harness, pb.CORRUPT)
    assert populated_harness.propose_and_apply(request_).error_message == errors.Corrupt.message
    assert populated_harness.state.store.rev == 3
    assert populated_harness.state.store.compact_rev == -1
    assert populated_harness.state.lessor.has_lease(LeaseID(5))


@pytest.mark.parametrize("request_", MAINTENANCE_REQUESTS)
def test_corrupt_alarm_allows_maintenance(populated_harness: ApplierHarness, request_: Any) -> None:
    raise_alarm(populated_harness, pb.CORRUPT)
    assert populated_harness.propose_and_apply(request_).message


def test_alarms_survive_restart(populated_harness: ApplierHarness, tmp_path: Path) -> None:
    raise_alarm(populated_harness, pb.NOSPACE)
    populated_harness.state.backend.commit_now()
    restarted = populated_harness.crash_and_restart(tmp_path / "again")
    assert restarted.propose_and_apply(PUT_REQUEST).error_message == errors.NoSpace.message
    restarted.close()


# The quota


@pytest.mark.parametrize("request_", WRITE_REQUESTS)
def test_request_exceeding_quota_is_applied_but_returns_nospace(
    populated_harness: ApplierHarness, request_: Any
) -> None:
    populated_harness.quota.limit = 1
    populated_harness.quota.refresh_size()
    before = populated_harness.state.store.rev
    assert populated_harness.propose_and_apply(request_).error_message == errors.NoSpace.message
    assert populated_harness.nospace_alarm_count == 1
    was_applied = (
        populated_harness.state.store.rev == before + 1
        or populated_harness.state.lessor.has_lease(LeaseID(9))
    )
    assert was_applied or request_ is WRITE_REQUESTS[3]


def test_remote_request_exceeding_quota_raises_alarm_locally(
    populated_harness: ApplierHarness,
) -> None:
    populated_harness.quota.limit = 1
    populated_harness.quota.refresh_size()
    populated_harness.propose(PUT_REQUEST)
    entries = strip_local_proposals(populated_harness.take_entries())
    populated_harness.proposer.pending.clear()
    populated_harness.apply(entries)
    assert populated_harness.nospace_alarm_count == 1


def test_rejected_request_does_not_raise_alarm(populated_harness: ApplierHarness) -> None:
    populated_harness.quota.limit = 1
    populated_harness.quota.refresh_size()
    for request in (pb.PutRequest(key=b"x", lease=4), pb.LeaseGrantRequest(ID=5, TTL=1)):
        assert populated_harness.propose_and_apply(request).error_message != errors.NoSpace.message
    assert populated_harness.nospace_alarm_count == 0


@pytest.mark.parametrize("request_", [*SPACE_FREEING_REQUESTS, *MAINTENANCE_REQUESTS])
def test_deletes_and_maintenance_succeed_over_quota(
    populated_harness: ApplierHarness, request_: Any
) -> None:
    populated_harness.quota.limit = 1
    populated_harness.quota.refresh_size()
    assert populated_harness.propose_and_apply(request_).message
    assert populated_harness.nospace_alarm_count == 0


# The log alone determines the state


def test_random_log_covers_every_request_kind() -> None:
    """The tests below rely on the random log covering every kind of request."""
    log = generate_random_log(1, 400)
    assert {decode_request(entry.data)[1] for entry in log[2:]} == set(REQUEST_KINDS.values())


def test_local_and_replicated_entries_produce_same_state(
    harness_factory: Callable[..., ApplierHarness],
) -> None:
    """The state depends neither on the clock nor on which member proposed an entry."""
    log = generate_random_log(2, 400)
    first, second = harness_factory("a"), harness_factory("b", now=5000.0)
    first.apply(log)
    for entry in log:
        if entry.data and entry.type is EntryType.NORMAL:
            replay_as_local_proposal(second, entry)
        else:
            second.apply(strip_local_proposals([entry]))
    assert first.dump_memory_state() == second.dump_memory_state()
    for harness in (first, second):
        harness.run_pending_compactions()
    assert first.dump_database() == second.dump_database()


def replay_as_local_proposal(harness: ApplierHarness, entry: Entry) -> None:
    _, kind, request, _ = decode_request(entry.data)
    caller = RecordingCaller()
    harness.proposer.propose(kind, request, caller)
    harness.apply(harness.take_entries())
    assert len(caller.responses) == 1


@pytest.mark.parametrize("seed", [3, 4, 5])
@pytest.mark.slow
def test_crash_between_commits_loses_nothing(
    harness_factory: Callable[..., ApplierHarness], seed: int
) -> None:
    """The applied index is committed together with the data, so replaying the log from that index
    yields the same state."""
    length = 240
    log = generate_random_log(seed, length)
    reference = harness_factory("a")
    reference.apply(log)
    reference.run_pending_compactions()
    directory = reference.directory.parent
    for committed, applied in ((1, 2), (2, 50), (60, 61), (100, 200), (199, 240), (240, 240)):
        before = harness_factory(f"b{committed}")
        before.apply(strip_local_proposals(log[:committed]))
        before.state.backend.commit_now()
        after = before.crash_and_restart(directory / f"c{committed}")
        # The effects of these entries are lost in the crash.
        before.apply(strip_local_proposals(log[committed:applied]))
        assert after.applier.index == committed
        after.apply(strip_local_proposals(log[committed:]))
        assert after.dump_memory_state() == reference.dump_memory_state()
        after.run_pending_compactions()
        assert after.dump_database() == reference.dump_database()
        after.close()


def test_intermediate_commits_do_not_affect_state(
    harness_factory: Callable[..., ApplierHarness],
) -> None:
    log = generate_random_log(6, 200)
    harness, other = harness_factory("a"), harness_factory("b")
    harness.apply(log)
    for entry in log:
        other.apply([entry])
        other.state.backend.commit_now()
    assert harness.dump_memory_state() == other.dump_memory_state()
    assert harness.dump_database() == other.dump_database()


def test_attributes_of_removed_or_unknown_member_are_ignored(harness: ApplierHarness) -> None:
    harness.cluster.remove(LOCAL_ID)
    request = membershippb.ClusterMemberAttrSetRequest(member_ID=LOCAL_ID)
    harness.propose_and_apply(request)
    assert harness.cluster.members == {}
    harness.propose_and_apply(membershippb.ClusterMemberAttrSetRequest(member_ID=MemberID(77)))
    assert harness.cluster.members == {}


@pytest.mark.parametrize("auth_enabled", [True, False])
def test_auth_enabled_flag_is_reloaded_from_leader_snapshot(
    harness: ApplierHarness, auth_enabled: bool
) -> None:
    """If this member kept its old auth-enabled flag, it would apply requests that the other members
    reject, or vice versa."""
    harness.state.backend.put("auth", b"authEnabled", bytes([not auth_enabled]))
    harness.auth.restore()
    harness.applier.refresh_auth_state()
    harness.state.backend.put("auth", b"authEnabled", bytes([auth_enabled]))
    harness.auth.restore()
    harness.applier.resume_from_snapshot(Index(9), Term(2), ConfState((LOCAL_ID,)))
    caller = harness.propose_and_apply(PUT_REQUEST)
    assert [code for code, _ in caller.responses] == [errors.UserEmpty.code if auth_enabled else 0]


def test_caller_is_matched_by_request_id_in_header(harness: ApplierHarness) -> None:
    caller = harness.propose(PUT_REQUEST)
    (entry,) = harness.take_entries()
    other = encode_request("put", PUT_REQUEST.SerializeToString(), encode_varint(12345))
    harness.apply([Entry(Term(2), entry.index, EntryType.NORMAL, other)])
    assert caller.responses == []  # the entry belongs to another request
