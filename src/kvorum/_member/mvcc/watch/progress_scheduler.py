"""Determines when the progress notifications of watchers are due."""

from __future__ import annotations

import random
from collections import OrderedDict
from typing import Final

from kvorum._member.mvcc.watch.watcher import Watcher

QUEUE_COUNT: Final = 16
"""The number of different intervals between notifications."""


class ProgressScheduler:
    """The watchers that receive a progress notification in every interval.

    As in etcd, the interval is extended by up to 10% at random, so that watches created at the same
    time are not notified at the same time. Here it can have one of `QUEUE_COUNT` lengths. All
    watchers in a queue have the same interval, and are therefore in the order in which their
    notifications are due. This makes adding, removing and finding watchers equally fast, however
    many there are. Times are in seconds on a monotonic clock.
    """

    def __init__(self, interval: float, rng: random.Random) -> None:
        self._queues: list[OrderedDict[Watcher, float]] = [
            OrderedDict() for _ in range(QUEUE_COUNT)
        ]
        self._periods = [
            interval * (1 + index / (10 * QUEUE_COUNT)) for index in range(QUEUE_COUNT)
        ]
        self._random = rng

    def __len__(self) -> int:
        return sum(map(len, self._queues))

    def add(self, watcher: Watcher, now: float) -> None:
        assert watcher.progress_queue < 0, (
            f"watch {watcher.id} is in lane {watcher.progress_queue} already"
        )
        index = watcher.progress_queue = self._random.randrange(QUEUE_COUNT)
        self._queues[index][watcher] = now + self._periods[index]

    def remove(self, watcher: Watcher) -> None:
        del self._queues[watcher.progress_queue][watcher]
        watcher.progress_queue = -1

    def take_due(self, now: float, limit: int) -> list[Watcher]:
        """Return the watchers whose notification is due, at most ``limit``.

        Their next notification is due one interval from now.
        """
        due: list[Watcher] = []
        for queue, period in zip(self._queues, self._periods, strict=True):
            while queue and len(due) < limit:
                watcher = next(iter(queue))
                if queue[watcher] > now:
                    break
                # All watchers in a queue have the same interval, so the last one notified will be
                # the last one due.
                queue.move_to_end(watcher)
                queue[watcher] = now + period
                due.append(watcher)
        return due
