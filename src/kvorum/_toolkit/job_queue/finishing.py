"""Deletes a job that is done, without a put, which a full store would refuse."""

from __future__ import annotations

from kvorum._toolkit.layouts.job_queue import QueueKeys
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client import Delete, Entry, Error, Get, Lease, LeaseLost, OutcomeUnknown, Unavailable
from kvorum.client.operations import transactions
from kvorum.client.operations.kv import SessionWithOptions
from kvorum.client.plan import Plan
from kvorum.client.rpc_methods import KEEP_ALIVE


class MayBeFinished(LeaseLost, OutcomeUnknown):
    """Raised when a job's claim has ended, and its worker cannot tell whether it has deleted the
    job, or whether that request will still arrive."""


class Finisher:
    def __init__(self, keys: QueueKeys, job: Entry, lease: Lease) -> None:
        self._keys, self._job, self._lease = keys, job, lease
        self._unanswered = 0
        """The requests that may have deleted the job."""
        self.is_finished = False

    def finish(self, view: SessionWithOptions) -> Plan[None]:
        """Raises LeaseLost if another worker has touched the job. Can be repeated."""
        job = self._job
        deletes = Delete(job.key), Delete(self._keys.get_marker(job.key))
        # If the server hangs, half of the time is left for another one.
        sender = view.replace(timeout=view.get_request_timeout() / 2)
        self._unanswered += 1
        try:
            result = yield from transactions.commit(sender, deletes, job, Get(job.key))
        except Error as error:
            self._unanswered -= not isinstance(error, OutcomeUnknown)
            raise
        self._unanswered = 0 if result.found else self._unanswered - 1
        # As long as the lease exists, no other worker can have deleted the job.
        self.is_finished = result.succeeded or (
            self._unanswered > 0 and (yield from self._has_lease(view))
        )
        if not self.is_finished:
            raise LeaseLost(f"another worker has taken over the job: {job.key}")

    def _has_lease(self, view: SessionWithOptions) -> Plan[bool]:
        response = yield from view.call(KEEP_ALIVE, pb.LeaseKeepAliveRequest(ID=self._lease.id))
        return response.TTL > 0

    def explain(self, error: Error) -> Error:
        """Return what the worker raises if it cannot finish the job because of this error."""
        if self._unanswered:
            return MayBeFinished(f"the job {self._job.key!r} may not be finished: {error}")
        if isinstance(error, Unavailable):
            return LeaseLost(f"the claim on the job {self._job.key!r} was lost: {error}")
        return error
