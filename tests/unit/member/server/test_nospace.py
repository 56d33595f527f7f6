"""Refusals for want of space, and the alarm that explains them."""

from __future__ import annotations

from kvorum.common import errors
from kvorum.common.pb import etcdserverpb as pb
from kvorum.member.alarm import AlarmStore
from kvorum.member.server.consensus.proposer import Proposer
from kvorum.member.server.consensus.request import RequestIds
from kvorum.member.server.kv.quota import Quota
from kvorum.member.server.upkeep.nospace import NoSpaceAlarm
from tests.harness.buckets import DictBuckets
from tests.unit.member.server.members_kit import ME
from tests.unit.member.server.server_kit import Caller


class Full:
    """A backend that is larger than it may be."""

    uncommitted = 0

    def size(self) -> int:
        return 2


def test_one_alarm_explains_all_refusals() -> None:
    alarms = AlarmStore(DictBuckets())
    ids = RequestIds(ME, 0)
    proposer = Proposer(ids, max_request_bytes=1 << 20, clock=lambda: 0.0)
    no_space = NoSpaceAlarm(ME, alarms, Quota(Full(), 1), proposer)
    refused = [Caller() for _ in range(3)]
    assert not any(no_space.lets_in(caller, 1) for caller in refused)
    (entry,) = proposer.take_batch()
    assert not any(caller.answers for caller in refused)
    alarms.activate(ME, pb.NOSPACE)
    entry.local.caller.reply(b"")  # type: ignore[attr-defined]
    refused.append(Caller())
    no_space.refuse(refused[-1])
    assert not proposer.take_batch()
    assert {caller.failure for caller in refused} == {errors.NoSpace.message}
