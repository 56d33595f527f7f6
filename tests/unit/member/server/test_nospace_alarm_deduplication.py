"""Tests that a write that exceeds the quota is rejected and raises the NOSPACE alarm."""

from __future__ import annotations

from harness.fake_backend import InMemoryBackend
from kvorum._common import errors
from kvorum._member.alarm import AlarmStore
from kvorum._member.server.consensus.proposer import Proposer
from kvorum._member.server.consensus.request_codec import RequestIdGenerator
from kvorum._member.server.kv.quota import BackendQuota
from kvorum._member.server.maintenance.nospace_alarm import NoSpaceAlarm
from kvorum._wire.pb import etcdserverpb as pb
from tests.unit.member.server.caller_and_store_fixtures import RecordingCaller
from tests.unit.member.server.membership_harness import LOCAL_ID


class OverQuotaBackend:
    """A fake backend whose size exceeds the quota."""

    uncommitted_bytes = 0

    def size(self) -> int:
        return 2


def test_rejected_writes_share_single_alarm_proposal() -> None:
    alarms = AlarmStore(InMemoryBackend())
    ids = RequestIdGenerator(LOCAL_ID, 0)
    proposer = Proposer(ids, max_request_bytes=1 << 20, clock=lambda: 0.0)
    no_space = NoSpaceAlarm(LOCAL_ID, alarms, BackendQuota(OverQuotaBackend(), 1), proposer)
    rejected = [RecordingCaller() for _ in range(3)]
    assert not any(no_space.admit_if_within_quota(caller, 1) for caller in rejected)
    (entry,) = proposer.take_batch()
    assert not any(caller.responses for caller in rejected)
    alarms.activate(LOCAL_ID, pb.NOSPACE)
    entry.local.caller.reply(b"")
    rejected.append(RecordingCaller())
    no_space.raise_alarm_and_reject(rejected[-1])
    assert not proposer.take_batch()
    assert {caller.error_message for caller in rejected} == {errors.NoSpace.message}
