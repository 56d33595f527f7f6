"""The effects of a batch of committed entries, and the parts that are notified of them.

Applying entries changes the replicated state, in the same way on every member, and does nothing
else. Responses, watches, metrics and all other consequences are left to subscribers, which are
called once the whole batch has been applied. A subscriber cannot disturb the applier or another
subscriber. If it raises an exception, the error is reported, and the subscriber reloads the current
state.
"""

from __future__ import annotations

from typing import Final, Protocol

from kvorum.common.errors import Report
from kvorum.common.types import Index, Revision, Term
from kvorum.member.backend import CorruptRecord
from kvorum.member.membership.changes import MemberChange
from kvorum.member.mvcc.reading import Change
from kvorum.member.server.consensus.proposer import Proposal

REFUSED: Final = "refused "
"""Prefix of a request's kind in `Applied.counts` if the request was refused with an error."""
_ON_KEYS: Final = {
    f"{how}{kind}" for how in ("", REFUSED) for kind in ("put", "delete_range", "txn", "range")
}


class Applied:
    """The effects of one batch of entries.

    ``index`` and ``term`` are those of the last entry, and ``revision`` is the store's revision
    after it. ``seconds`` is the time it took to apply the batch.

    ``requests`` contains the proposals in log order, each with its caller and its outcome.
    ``counts`` has the number of requests of each kind; refused requests are counted separately,
    under the kind with the prefix `REFUSED`. ``changes`` are the changes to keys, for watchers.

    ``news`` is true if the batch contains more than requests on keys: requests about leases,
    compactions, users or alarms, or one of the following. ``members`` are the changes to the
    cluster's members. ``terms`` are the terms whose leader's first entry is in the batch.
    ``version_changed`` means that the cluster version has changed, and ``users_changed`` that
    authentication was enabled or disabled.

    ``blocked_by`` is set if the batch ends early, because the next entry needs damaged records.
    """

    def __init__(self) -> None:
        self.index = Index(0)
        self.term = Term(0)
        self.revision = Revision(0)
        self.seconds = 0.0
        self.requests: list[Proposal] = []
        self.counts: dict[str, int] = {}
        self.changes: list[Change] = []
        self.members: list[MemberChange] = []
        self.terms: list[Term] = []
        self.version_changed = False
        self.users_changed = False
        self.news = False
        self.blocked_by: CorruptRecord | None = None

    def end(self, index: Index, term: Term, revision: Revision) -> None:
        """Complete the batch, after its last entry."""
        self.index, self.term, self.revision = index, term, revision
        # Few subscribers need more than requests on keys. They are called only for the batches that
        # concern them, so that they do not slow down puts.
        self.news = bool(
            self.members
            or self.terms
            or self.version_changed
            or not _ON_KEYS.issuperset(self.counts)
        )


class Subscriber(Protocol):
    """Reacts to applied batches. It may read the state, but must not change it."""

    def applied(self, batch: Applied) -> None:
        """Handle a batch that was applied."""

    def restore(self) -> None:
        """Reload the current state, because some batches were not reported: either a snapshot from
        the leader has replaced the state, or `applied` has raised an exception."""


class Feed:
    """Calls its subscribers in the order in which they subscribed. Exceptions that they raise are
    passed to ``report``."""

    def __init__(self, report: Report) -> None:
        self._subscribers: list[Subscriber] = []
        self._of_news: list[Subscriber] = []
        self._report = report

    def subscribe(self, *subscribers: Subscriber) -> None:
        """Call these subscribers for each batch, starting with the next one."""
        # Create a new list instead of changing the old one, because a subscriber may subscribe or
        # unsubscribe others while `publish` iterates over the old list.
        assert not set(subscribers) & set(self._subscribers), "a batch would be reported twice"
        self._subscribers = [*self._subscribers, *subscribers]

    def unsubscribe(self, subscriber: Subscriber) -> None:
        # Again a new list: otherwise `publish` would skip the subscriber after this one.
        self._subscribers = [other for other in self._subscribers if other is not subscriber]

    def subscribe_to_news(self, *subscribers: Subscriber) -> None:
        """Call these for batches with `Applied.news`, after the other subscribers."""
        self._of_news.extend(subscribers)

    def publish(self, batch: Applied) -> None:
        """Call all subscribers. This never raises an exception."""
        subscribers = self._subscribers
        if batch.news:
            subscribers = [*subscribers, *self._of_news]
        for subscriber in subscribers:
            try:
                subscriber.applied(batch)
            except Exception as error:
                self._failed(subscriber, error)
                # Its state may be half updated.
                self._restore(subscriber)

    def restore(self) -> None:
        """Make all subscribers reload the state, because a snapshot from the leader has replaced
        it."""
        for subscriber in (*self._subscribers, *self._of_news):
            self._restore(subscriber)

    def _restore(self, subscriber: Subscriber) -> None:
        try:
            subscriber.restore()
        except Exception as error:
            self._failed(subscriber, error)

    def _failed(self, subscriber: Subscriber, error: Exception) -> None:
        self._report(f"handling applied entries: {type(subscriber).__name__}", error)
