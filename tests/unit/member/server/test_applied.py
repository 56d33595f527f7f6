"""Subscribers of applied batches cannot disturb each other."""

from __future__ import annotations

from kvorum.member.server.consensus.applied import Applied, Feed


class Leaving:
    """Unsubscribes while it is served."""

    def __init__(self, feed: Feed) -> None:
        self.feed = feed
        self.served = 0

    def applied(self, batch: Applied) -> None:
        del batch
        self.served += 1
        self.feed.unsubscribe(self)

    def restore(self) -> None:
        raise AssertionError("nothing was passed over")


def test_who_leaves_while_served_takes_no_batch_from_the_next() -> None:
    told: list[str] = []
    feed = Feed(lambda served, _: told.append(served))
    subscribers = [Leaving(feed) for _ in range(3)]
    feed.subscribe(*subscribers)
    feed.publish(Applied())
    assert [subscriber.served for subscriber in subscribers] == [1, 1, 1]
    feed.publish(Applied())
    assert [subscriber.served for subscriber in subscribers] == [1, 1, 1]
    assert told == []
