"""Tests that subscribers to applied batches do not interfere with each other."""

from __future__ import annotations

from kvorum._member.server.consensus.applied_feed import AppliedBatch, AppliedFeed


class OneShotSubscriber:
    """A subscriber that unsubscribes from within its callback."""

    def __init__(self, feed: AppliedFeed) -> None:
        self.feed = feed
        self.call_count = 0

    def on_applied(self, batch: AppliedBatch) -> None:
        del batch
        self.call_count += 1
        self.feed.unsubscribe(self)

    def reload_state(self) -> None:
        raise AssertionError("unexpected restore: no batch was skipped")


def test_unsubscribing_during_publish_does_not_skip_next_subscriber() -> None:
    failures: list[str] = []
    feed = AppliedFeed(lambda context, _: failures.append(context))
    subscribers = [OneShotSubscriber(feed) for _ in range(3)]
    feed.subscribe(*subscribers)
    feed.publish(AppliedBatch())
    assert [subscriber.call_count for subscriber in subscribers] == [1, 1, 1]
    feed.publish(AppliedBatch())
    assert [subscriber.call_count for subscriber in subscribers] == [1, 1, 1]
    assert failures == []
