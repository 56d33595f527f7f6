"""Raises the NOSPACE alarm when the database has reached its quota."""

from __future__ import annotations

from kvorum._common import errors
from kvorum._common.types import MemberID
from kvorum._member.alarm import AlarmStore
from kvorum._member.server.consensus.proposer import CallbackCaller, Caller, Proposer, send_error
from kvorum._member.server.kv.quota import BackendQuota
from kvorum._wire.pb import etcdserverpb as pb


class NoSpaceAlarm:
    """The NOSPACE alarm of this member. Clients often query the alarms after a refusal, so the
    alarm is raised before the request is refused. Several refused requests share one proposal."""

    def __init__(
        self, member: MemberID, alarms: AlarmStore, quota: BackendQuota, proposer: Proposer
    ) -> None:
        self._member = member
        self._alarms = alarms
        self._quota = quota
        self._proposer = proposer
        self._waiting: list[Caller] = []

    def admit_if_within_quota(self, caller: Caller, cost: int) -> bool:
        """Whether a request of this cost may be proposed. If it does not fit, it is refused here,
        before it enters the log."""
        fits = self._quota.allows(cost)
        if not fits:
            self.raise_alarm_and_reject(caller)
        return fits

    def raise_alarm_and_reject(self, caller: Caller) -> None:
        """Send `errors.NoSpace` to a caller, once the alarm is active or could not be raised."""
        # As in etcd, each member raises its own alarm.
        if any(alarm.memberID == self._member for alarm in self._alarms.get(pb.NOSPACE)):
            send_error(caller, errors.NoSpace)
            return
        self._waiting.append(caller)
        if len(self._waiting) == 1:
            request = pb.AlarmRequest(
                memberID=self._member, action=pb.AlarmRequest.ACTIVATE, alarm=pb.NOSPACE
            )
            # This applies even if the alarm could not be raised, because there is no space either
            # way.
            self._proposer.propose("alarm", request, CallbackCaller(self._reject_waiting_callers))

    def _reject_waiting_callers(self, _: str) -> None:
        waiting, self._waiting = self._waiting, []
        for caller in waiting:
            send_error(caller, errors.NoSpace)
