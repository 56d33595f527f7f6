"""What committed entries do to the state, and what their callers hear."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from kvorum.common import errors
from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.pb import membershippb
from kvorum.common.pb.wire import varint
from kvorum.common.types import Index, LeaseID, MemberID, Term
from kvorum.member.raft.types import ConfChange, ConfState, Entry, EntryType
from kvorum.member.server.consensus import proposer as proposer_module
from kvorum.member.server.consensus.proposer import CONF_CHANGE
from kvorum.member.server.consensus.request import decode_request, encode_request
from kvorum.member.server.errors import CannotApply
from kvorum.member.server.kv.puts import parse_put
from tests.unit.member.server.applier_kit import (
    CLUSTER,
    KINDS,
    ME,
    Bench,
    as_from_the_log,
    change_conf,
    first_entry,
    story,
)
from tests.unit.member.server.server_kit import Caller


@pytest.fixture
def bench(tmp_path: Path) -> Iterator[Bench]:
    """A member that has applied the entries of its start."""
    bench = Bench(tmp_path / "a")
    bench.apply([first_entry(), Entry(Term(2), Index(2), EntryType.NORMAL, b"")])
    yield bench
    bench.close()


@pytest.fixture
def make(tmp_path: Path) -> Iterator[Callable[..., Bench]]:
    made: list[Bench] = []

    def one(name: str, **settings: Any) -> Bench:
        made.append(Bench(tmp_path / name, **settings))
        return made[-1]

    yield one
    for bench in made:
        bench.close()


def header(revision: int) -> pb.ResponseHeader:
    return pb.ResponseHeader(cluster_id=CLUSTER, member_id=ME, revision=revision, raft_term=2)


def reply(caller: Caller, kind: Any) -> Any:
    return kind.FromString(caller.message)


# Every kind of request


@pytest.mark.parametrize(
    ("request_", "refusal"),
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
def test_refusals_change_nothing(
    bench: Bench, request_: Any, refusal: type[errors.EtcdError]
) -> None:
    caller = bench.carry_out(request_)
    assert caller.answers == [(refusal.code, refusal.message)]
    assert bench.state.store.rev == 1
    assert bench.applier.index == 3  # but the entry was applied
    assert bench.carry_out(pb.PutRequest(key=b"k")).message


def test_what_members_say_of_themselves(bench: Bench) -> None:
    attributes = membershippb.Attributes(name="new", client_urls=["http://c:1"])
    bench.carry_out(
        membershippb.ClusterMemberAttrSetRequest(member_ID=ME, member_attributes=attributes)
    )
    member = bench.cluster.members[ME]
    assert (member.name, member.client_urls) == ("new", ("http://c:1",))
    bench.carry_out(membershippb.ClusterVersionSetRequest(ver="3.7.0"))
    assert bench.cluster.version == "3.7.0"
    bench.carry_out(membershippb.DowngradeInfoSetRequest(enabled=True, ver="3.6.0"))
    assert bench.cluster.downgrade_target == "3.6.0"
    bench.carry_out(membershippb.DowngradeInfoSetRequest(enabled=False))
    assert bench.cluster.downgrade_target == ""


# Callers


def test_a_batch_counts_its_own_requests(bench: Bench) -> None:
    for request in (pb.PutRequest(key=b"a"), pb.PutRequest(key=b"b"), pb.TxnRequest()):
        bench.propose(request)
    entries = bench.entries()
    assert bench.apply(entries).counts == {"put": 2, "txn": 1}
    assert bench.applier.index == entries[-1].index
    assert [entry.local for entry in entries] == [None] * 3  # the log need not hold requests
    assert bench.proposer.waiting == {}


def test_a_batch_may_stop_after_a_request_that_can_be_slow(bench: Bench) -> None:
    keys = pb.DeleteRangeRequest(key=b"a", range_end=b"z")
    plain = parse_put(pb.PutRequest(key=b"a", value=b"1").SerializeToString())
    bench.proposer.propose("put", plain, Caller())
    for request in (keys, pb.PutRequest(key=b"b")):
        bench.propose(request)
    entries = bench.entries()
    first = bench.applier.apply(entries, change_conf, until=0.0)
    assert first.counts == {"put": 1, "delete_range": 1}
    assert bench.apply(entries[2:]).counts == {"put": 1}


def test_a_large_delete_is_prepared_in_steps_and_applied_at_once(bench: Bench) -> None:
    for number in range(2500):
        bench.propose(pb.PutRequest(key=b"k%d" % number))
    bench.apply(bench.entries())
    bench.propose(pb.DeleteRangeRequest(key=b"k", range_end=b"l"))
    entries = bench.entries()
    batches = [bench.applier.apply(entries, change_conf, until=0.0) for _ in range(3)]
    assert [len(batch.changes) for batch in batches] == [0, 0, 2500]
    assert [entries[0].index - batch.index for batch in batches] == [1, 1, 0]


def test_a_compaction_is_not_in_the_batch_of_an_unfinished_response(bench: Bench) -> None:
    for number in range(1100):
        bench.propose(pb.PutRequest(key=b"k%d" % number))
    revision = bench.apply(bench.entries()).revision
    bench.propose(pb.DeleteRangeRequest(key=b"k", range_end=b"l", prev_kv=True))
    bench.propose(pb.CompactionRequest(revision=revision + 1))
    assert bench.applier.apply(bench.entries(), change_conf).counts == {"delete_range": 1}


def test_refused_requests_are_counted_apart(bench: Bench) -> None:
    requests = (
        pb.PutRequest(key=b"a", lease=5),
        pb.PutRequest(key=b"a"),
        pb.CompactionRequest(revision=2),
        pb.CompactionRequest(revision=1),  # has happened already, which is no failure to etcd
        pb.CompactionRequest(revision=9),
    )
    for request in requests:
        bench.propose(request)
    counts = bench.apply(bench.entries()).counts
    assert counts == {"refused put": 1, "put": 1, "compaction": 2, "refused compaction": 1}


def test_who_gave_up_is_not_answered_but_the_request_is_carried_out(bench: Bench) -> None:
    for decoded in (True, False):
        caller = bench.propose(pb.PutRequest(key=b"k"))
        entries = bench.entries()
        bench.proposer.expire(1.0, lambda started: errors.Timeout)
        assert caller.failure == errors.Timeout.message
        bench.apply(entries if decoded else as_from_the_log(entries))
        assert len(caller.answers) == 1
    caller = bench.propose(pb.LeaseRevokeRequest(ID=1))
    entries = bench.entries()
    bench.proposer.expire(1.0, lambda started: errors.Timeout)
    bench.apply(entries)
    assert caller.failure == errors.Timeout.message
    assert bench.state.store.rev == 3


def test_a_request_that_came_back_through_the_log_finds_its_caller(bench: Bench) -> None:
    """As it does when it was forwarded to a leader, and came back from there."""
    good, bad = bench.propose(pb.PutRequest(key=b"k")), bench.propose(pb.LeaseRevokeRequest(ID=1))
    counts = bench.apply(as_from_the_log(bench.entries())).counts
    assert counts == {"put": 1, "refused lease_revoke": 1}
    assert reply(good, pb.PutResponse).header == header(2)
    assert bad.failure == errors.LeaseNotFound.message


@pytest.mark.interpreted_only
def test_a_forwarded_request_is_not_decoded_again(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    mine = bench.propose(pb.PutRequest(key=b"k"))
    entries = bench.entries()
    bench.proposer.forward(entries)
    others = Entry(Term(2), Index(3), EntryType.NORMAL, entries[0].data[:-1] + b"\x01")
    entries[0].index = Index(4)
    decoded: list[bytes] = []
    decode = proposer_module.decode_plain

    def watched(data: bytes) -> Any:
        decoded.append(data)
        return decode(data)

    monkeypatch.setattr(proposer_module, "decode_plain", watched)
    bench.apply(as_from_the_log([others, *entries]))
    assert decoded == [others.data]  # somebody else's, whose id is another
    assert reply(mine, pb.PutResponse).header == header(3)
    assert not bench.proposer.forwarded
    assert not bench.proposer.waiting


def test_a_change_that_raft_made_nothing_of_is_refused(bench: Bench) -> None:
    caller = Caller()
    bench.proposer.propose_conf_change(ConfChange(node_id=MemberID(9)), caller)
    (entry,) = bench.proposer.conf_changes
    empty = Entry(Term(2), Index(bench.applier.index + 1), local=entry.local)
    bench.apply([empty])
    assert caller.failure == errors.RequestTooManyRequests.message


# Entries that are no requests of this version


def test_every_request_that_a_log_can_hold_has_its_row(bench: Bench) -> None:
    fields = {field.name for field in pb.InternalRaftRequest.DESCRIPTOR.fields}
    assert set(bench.machine.handlers()) == fields - {"ID", "header"} | {CONF_CHANGE}


@pytest.mark.parametrize(
    ("entry", "kind", "why"),
    [
        (Entry(Term(2), Index(3), EntryType.CONF_CHANGE_V2, b""), CannotApply, "entry 3"),
        (Entry(Term(2), Index(4), EntryType.NORMAL, b""), AssertionError, "4, 2"),
        (Entry(Term(2), Index(2), EntryType.NORMAL, b""), AssertionError, "2, 2"),
        (Entry(Term(2), Index(3), EntryType.NORMAL, b"\xa2\x06\0"), CannotApply, "not 0"),
    ],
)
def test_what_cannot_be_applied_ends_the_member(
    bench: Bench, entry: Entry, kind: type[Exception], why: str
) -> None:
    with pytest.raises(kind, match=why):
        bench.apply([entry])
    assert bench.applier.index == 2


# Alarms

GRANT = pb.LeaseGrantRequest(ID=9, TTL=60)
PUT = pb.PutRequest(key=b"k")
READ = pb.RequestOp(request_range=pb.RangeRequest(key=b"k"))
DELETE = pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=b"k"))
WRITES: list[Any] = [
    PUT,
    pb.PutRequest(key=b"k", prev_kv=True),
    pb.TxnRequest(success=[pb.RequestOp(request_put=PUT)]),
    pb.TxnRequest(failure=[pb.RequestOp(request_put=PUT)]),  # the branch not taken counts
    GRANT,
]
FREES: list[Any] = [
    pb.DeleteRangeRequest(key=b"k"),
    pb.TxnRequest(success=[DELETE, READ]),
    pb.CompactionRequest(revision=2),
    pb.LeaseRevokeRequest(ID=5),
]
UPKEEP: list[Any] = [
    pb.LeaseCheckpointRequest(),
    pb.AlarmRequest(action=pb.AlarmRequest.GET),
    membershippb.ClusterVersionSetRequest(ver="3.7.0"),
]


def raise_alarm(bench: Bench, alarm: int) -> None:
    activate = pb.AlarmRequest.ACTIVATE
    bench.carry_out(pb.AlarmRequest(action=activate, memberID=1, alarm=alarm))  # type: ignore[arg-type]


@pytest.fixture
def used(bench: Bench) -> Bench:
    bench.carry_out(pb.LeaseGrantRequest(ID=5, TTL=60))
    for _ in range(2):
        bench.carry_out(PUT)
    return bench


@pytest.mark.parametrize("request_", WRITES)
def test_without_space_nothing_is_written(used: Bench, request_: Any) -> None:
    raise_alarm(used, pb.NOSPACE)
    assert used.carry_out(request_).failure == errors.NoSpace.message
    assert used.state.store.rev == 3
    assert not used.state.lessor.has(LeaseID(9))
    assert used.no_space_raised == 0  # the alarm is on already
    off = pb.AlarmRequest.DEACTIVATE
    used.carry_out(pb.AlarmRequest(action=off, memberID=1, alarm=pb.NOSPACE))
    assert used.carry_out(request_).message


@pytest.mark.parametrize("request_", [*FREES, *UPKEEP])
def test_without_space_what_frees_some_goes_on(used: Bench, request_: Any) -> None:
    raise_alarm(used, pb.NOSPACE)
    assert used.carry_out(request_).message


@pytest.mark.parametrize("request_", [*WRITES, *FREES])
def test_with_corruption_nothing_is_changed(used: Bench, request_: Any) -> None:
    raise_alarm(used, pb.NOSPACE)
    raise_alarm(used, pb.CORRUPT)
    assert used.carry_out(request_).failure == errors.Corrupt.message
    assert used.state.store.rev == 3
    assert used.state.store.compact_rev == -1
    assert used.state.lessor.has(LeaseID(5))


@pytest.mark.parametrize("request_", UPKEEP)
def test_with_corruption_upkeep_goes_on(used: Bench, request_: Any) -> None:
    raise_alarm(used, pb.CORRUPT)
    assert used.carry_out(request_).message


def test_alarms_are_known_again_after_a_restart(used: Bench, tmp_path: Path) -> None:
    raise_alarm(used, pb.NOSPACE)
    used.state.backend.commit_now()
    again = used.crash(tmp_path / "again")
    assert again.carry_out(PUT).failure == errors.NoSpace.message
    again.close()


# The quota


@pytest.mark.parametrize("request_", WRITES)
def test_the_request_that_crosses_the_quota_is_carried_out_and_told_off(
    used: Bench, request_: Any
) -> None:
    used.quota.limit = 1
    used.quota.refresh()
    before = used.state.store.rev
    assert used.carry_out(request_).failure == errors.NoSpace.message
    assert used.no_space_raised == 1
    done = used.state.store.rev == before + 1 or used.state.lessor.has(LeaseID(9))
    assert done or request_ is WRITES[3]


def test_another_members_request_that_crosses_the_quota_raises_the_alarm_here(used: Bench) -> None:
    used.quota.limit = 1
    used.quota.refresh()
    used.propose(PUT)
    entries = as_from_the_log(used.entries())
    used.proposer.waiting.clear()
    used.apply(entries)
    assert used.no_space_raised == 1


def test_a_refused_request_does_not_raise_the_alarm(used: Bench) -> None:
    used.quota.limit = 1
    used.quota.refresh()
    for request in (pb.PutRequest(key=b"x", lease=4), pb.LeaseGrantRequest(ID=5, TTL=1)):
        assert used.carry_out(request).failure != errors.NoSpace.message
    assert used.no_space_raised == 0


@pytest.mark.parametrize("request_", [*FREES, *UPKEEP])
def test_beyond_the_quota_what_frees_space_goes_on(used: Bench, request_: Any) -> None:
    used.quota.limit = 1
    used.quota.refresh()
    assert used.carry_out(request_).message
    assert used.no_space_raised == 0


# The state follows from the log


def test_every_kind_is_in_the_story() -> None:
    """Otherwise what follows would show less than it says."""
    log = story(1, 400)
    assert {decode_request(entry.data)[1] for entry in log[2:]} == set(KINDS.values())


def test_decoded_and_encoded_entries_do_the_same(make: Callable[..., Bench]) -> None:
    """Nor does the clock matter, nor who asked."""
    log = story(2, 400)
    first, second = make("a"), make("b", now=5000.0)
    first.apply(log)
    for entry in log:
        if entry.data and entry.type is EntryType.NORMAL:
            replay_as_own(second, entry)
        else:
            second.apply(as_from_the_log([entry]))
    assert first.picture() == second.picture()
    for bench in (first, second):
        bench.compact_all()
    assert first.content() == second.content()


def replay_as_own(bench: Bench, entry: Entry) -> None:
    _, kind, request, _ = decode_request(entry.data)
    caller = Caller()
    bench.proposer.propose(kind, request, caller)
    bench.apply(bench.entries())
    assert len(caller.answers) == 1


@pytest.mark.parametrize("seed", [3, 4, 5])
@pytest.mark.slow
def test_a_crash_between_commits_loses_nothing(make: Callable[..., Bench], seed: int) -> None:
    """The index goes to disk with what it covers, so that a replay from there gives the same."""
    length = 240
    log = story(seed, length)
    whole = make("a")
    whole.apply(log)
    whole.compact_all()
    folder = whole.folder.parent
    for committed, applied in ((1, 2), (2, 50), (60, 61), (100, 200), (199, 240), (240, 240)):
        before = make(f"b{committed}")
        before.apply(as_from_the_log(log[:committed]))
        before.state.backend.commit_now()
        after = before.crash(folder / f"c{committed}")
        before.apply(as_from_the_log(log[committed:applied]))  # what the crash takes away
        assert after.applier.index == committed
        after.apply(as_from_the_log(log[committed:]))
        assert after.picture() == whole.picture()
        after.compact_all()
        assert after.content() == whole.content()
        after.close()


def test_commits_in_the_middle_change_nothing(make: Callable[..., Bench]) -> None:
    log = story(6, 200)
    bench, other = make("a"), make("b")
    bench.apply(log)
    for entry in log:
        other.apply([entry])
        other.state.backend.commit_now()
    assert bench.picture() == other.picture()
    assert bench.content() == other.content()


def test_a_member_that_was_removed_says_nothing(bench: Bench) -> None:
    bench.cluster.remove(ME)
    request = membershippb.ClusterMemberAttrSetRequest(member_ID=ME)
    bench.carry_out(request)
    assert bench.cluster.members == {}
    bench.carry_out(membershippb.ClusterMemberAttrSetRequest(member_ID=MemberID(77)))
    assert bench.cluster.members == {}


@pytest.mark.parametrize("checked", [True, False])
def test_whether_users_are_checked_comes_with_a_leaders_database(
    bench: Bench, checked: bool
) -> None:
    """Else this member would carry out what the others refuse, or the other way round."""
    bench.state.backend.put("auth", b"authEnabled", bytes([not checked]))
    bench.auth.restore()
    bench.applier.follow_users()
    bench.state.backend.put("auth", b"authEnabled", bytes([checked]))
    bench.auth.restore()
    bench.applier.take_over(Index(9), Term(2), ConfState((ME,)))
    caller = bench.carry_out(PUT)
    assert [code for code, _ in caller.answers] == [errors.UserEmpty.code if checked else 0]


def test_the_id_of_a_request_is_that_of_its_header(bench: Bench) -> None:
    caller = bench.propose(PUT)
    (entry,) = bench.entries()
    other = encode_request("put", PUT.SerializeToString(), varint(12345))
    bench.apply([Entry(Term(2), entry.index, EntryType.NORMAL, other)])
    assert caller.answers == []  # it was another's
