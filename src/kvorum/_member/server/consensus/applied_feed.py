"""The effects of a batch of committed entries, and the components that are notified of them.

Applying entries changes the replicated state, in the same way on every member, and does nothing
else. Responses, watches, metrics and all other consequences are left to subscribers, which are
called once the whole batch has been applied. A subscriber cannot disturb the applier or another
subscriber. If it raises an exception, the error is reported, and the subscriber reloads the current
state.

A new subscriber is a class with the methods ``on_applied`` and ``reload_state``. Add it to
`subscribe_to_applied_batches` in `server.wiring.observers`.
"""

from __future__ import annotations

from typing import Final, Protocol

from kvorum._common.errors import ErrorReporter
from kvorum._common.types import Index, Revision, Term
from kvorum._member.backend import CorruptRecordError
from kvorum._member.membership.conf_change_codec import MemberChangeResult
from kvorum._member.mvcc.store_reader import BulkDelete, KeyChange
from kvorum._member.server.consensus.proposer import Proposal

REJECTED_PREFIX: Final = "refused "
"""Prefix of a request's kind in `AppliedBatch.counts` if the request was refused with an error."""
_KV_REQUEST_KINDS: Final = {
    f"{prefix}{kind}"
    for prefix in ("", REJECTED_PREFIX)
    for kind in ("put", "delete_range", "txn", "range")
}


class AppliedBatch:
    """The effects of one batch of entries.

    ``index`` and ``term`` are those of the last entry, and ``revision`` is the store's revision
    after it. ``seconds`` is the time it took to apply the batch.

    ``requests`` contains the proposals in log order, each with its caller and its outcome.
    ``counts`` has the number of requests of each kind; refused requests are counted separately,
    under the kind with the prefix `REJECTED_PREFIX`. ``changes`` are the changes to keys, for
    watchers. Of a large delete, only the first keys are among them, and the rest is in
    ``bulk_deletes``.

    ``has_non_kv_changes`` is true if the batch contains more than requests on keys: requests about
    leases, compactions, users or alarms, or one of the following. ``member_changes`` are the
    changes to the cluster's members. ``new_terms`` are the terms whose leader's first entry is in
    the batch. ``version_changed`` means that the cluster version has changed, and ``auth_toggled``
    that authentication was enabled or disabled.

    ``blocked_by`` is set if the batch ends early, because the next entry needs corrupt records.
    """

    def __init__(self) -> None:
        self.index = Index(0)
        self.term = Term(0)
        self.revision = Revision(0)
        self.seconds = 0.0
        self.requests: list[Proposal] = []
        self.counts: dict[str, int] = {}
        self.changes: list[KeyChange] = []
        self.bulk_deletes: list[BulkDelete] = []
        self.member_changes: list[MemberChangeResult] = []
        self.new_terms: list[Term] = []
        self.version_changed = False
        self.auth_toggled = False
        self.has_non_kv_changes = False
        self.blocked_by: CorruptRecordError | None = None

    def finalize(self, index: Index, term: Term, revision: Revision) -> None:
        """Complete the batch, after its last entry."""
        self.index, self.term, self.revision = index, term, revision
        # Some subscribers ignore KV requests. They are called only for batches with other changes,
        # so that they do not slow down puts.
        self.has_non_kv_changes = bool(
            self.member_changes
            or self.new_terms
            or self.version_changed
            or not _KV_REQUEST_KINDS.issuperset(self.counts)
        )


class AppliedBatchSubscriber(Protocol):
    """Reacts to applied batches. It may read the state, but must not change it."""

    def on_applied(self, batch: AppliedBatch) -> None:
        """Handle a batch that was applied."""

    def reload_state(self) -> None:
        """Reload the current state, because some batches were not reported: either a snapshot from
        the leader has replaced the state, or `on_applied` has raised an exception."""


class AppliedFeed:
    """Calls its subscribers in the order in which they subscribed. Exceptions that they raise are
    passed to ``report_error``."""

    def __init__(self, report_error: ErrorReporter) -> None:
        self._subscribers: list[AppliedBatchSubscriber] = []
        self._non_kv_subscribers: list[AppliedBatchSubscriber] = []
        self._report_error = report_error

    def subscribe(self, *subscribers: AppliedBatchSubscriber) -> None:
        """Call these subscribers for each batch, starting with the next one."""
        # Create a new list instead of changing the old one, because a subscriber may subscribe or
        # unsubscribe others while `publish` iterates over the old list.
        assert not set(subscribers) & set(self._subscribers), "a batch would be reported twice"
        self._subscribers = [*self._subscribers, *subscribers]

    def subscribe_first(self, subscriber: AppliedBatchSubscriber) -> None:
        """Call this one before any client can learn of a batch."""
        self._subscribers = [subscriber, *self._subscribers]

    def unsubscribe(self, subscriber: AppliedBatchSubscriber) -> None:
        # Again a new list: otherwise `publish` would skip the subscriber after this one.
        self._subscribers = [other for other in self._subscribers if other is not subscriber]

    def subscribe_to_non_kv_changes(self, *subscribers: AppliedBatchSubscriber) -> None:
        """Call these for batches with `AppliedBatch.has_non_kv_changes`, after the other
        subscribers."""
        self._non_kv_subscribers.extend(subscribers)

    def publish(self, batch: AppliedBatch) -> None:
        """Call all subscribers. This never raises an exception."""
        subscribers = self._subscribers
        if batch.has_non_kv_changes:
            subscribers = [*subscribers, *self._non_kv_subscribers]
        for subscriber in subscribers:
            try:
                subscriber.on_applied(batch)
            except Exception as error:
                self._report_subscriber_error(subscriber, error)
                # Its state may be half updated.
                self._reload_subscriber(subscriber)

    def reload_subscribers(self) -> None:
        """Make all subscribers reload the state, because a snapshot from the leader has replaced
        it."""
        for subscriber in (*self._subscribers, *self._non_kv_subscribers):
            self._reload_subscriber(subscriber)

    def _reload_subscriber(self, subscriber: AppliedBatchSubscriber) -> None:
        try:
            subscriber.reload_state()
        except Exception as error:
            self._report_subscriber_error(subscriber, error)

    def _report_subscriber_error(
        self, subscriber: AppliedBatchSubscriber, error: Exception
    ) -> None:
        self._report_error(f"handling applied entries: {type(subscriber).__name__}", error)
