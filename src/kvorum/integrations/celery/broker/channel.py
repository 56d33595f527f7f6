"""A whole channel, with the part that consumes messages."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import count
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote

from kombu.utils import json

from kvorum.client.errors import (
    Compacted,
)
from kvorum.integrations.celery.broker.declarations import escape
from kvorum.integrations.celery.broker.publishing import PublishingChannel
from kvorum.recipes.aio.call_context import RecipeCallContext
from kvorum.recipes.task_queue.consumer import Consumer
from kvorum.recipes.task_queue.tickets import Claim

if TYPE_CHECKING:
    from kvorum.integrations.celery.broker.transport import Transport


def _decode(data: bytes) -> dict[str, Any]:
    head, _, body = data.partition(b"\n")
    return {**json.loads(head), "body": body}


class Channel(PublishingChannel):
    do_restore = False

    def __init__(self, connection: Transport, **options: Any) -> None:
        super().__init__(connection, **options)
        self._subscriptions: dict[str, tuple[str, bool, Callable[[Any], object]]] = {}
        """By consumer tag: the queue, whether its messages need no acknowledgment, the callback."""
        self._watches: dict[str, list[asyncio.Task[None]]] = {}
        self._claims: dict[str, Claim] = {}
        self._tags, self._prefetch_count = map(str, count(1)), 0
        self._consumer: Consumer | None = None

    def basic_qos(
        self, prefetch_size: int = 0, prefetch_count: int = 0, *_: Any, **__: Any
    ) -> None:
        self._prefetch_count = prefetch_count
        self._update_consumer()

    def basic_consume(
        self, queue: str, no_ack: bool, callback: Any, consumer_tag: str, **_: Any
    ) -> None:
        self._subscriptions[consumer_tag] = queue, no_ack, callback
        self.connection.open_inbox()
        if bindings := self.connection.temporary.get(queue):
            watches = [partial(self._watch, queue, *one, after) for one, after in bindings.items()]
            bindings.update(dict.fromkeys(bindings))  # a later consumer must not get these again
            self._watches[consumer_tag] = list(map(self.connection.start_task, watches))
        elif self._consumer is None:
            ttl, db = self.connection.worker_ttl, self.connection.async_db
            self._consumer = Consumer(db, ttl, partial(self.connection.post, self._deliver_claim))
            self._consumer_task = self.connection.start_task(self._consumer.run)
        self._update_consumer()

    def basic_cancel(self, consumer_tag: str) -> None:
        self._subscriptions.pop(consumer_tag, None)
        for task in self._watches.pop(consumer_tag, ()):
            self.connection.call_soon(task.cancel)
        self._update_consumer()

    def _update_consumer(self) -> None:
        if self._consumer is not None:
            subscriptions = self._subscriptions.items()
            queues = {escape(one[0]) for tag, one in subscriptions if tag not in self._watches}
            self.connection.call_soon(self._consumer.set_limit, self._prefetch_count)
            self.connection.call_soon(self._consumer.set_queues, queues)

    async def _watch(self, queue: str, exchange: str, pattern: str, after: int | None) -> None:
        kind, db = self.state.exchanges[exchange]["type"], self.connection.async_db
        word, prefix = pattern.partition(".")[0], f"broadcasts/{escape(exchange)}/"
        prefix += "" if kind == "fanout" or word in ("*", "#") else escape(word)

        async def follow(after: int | None) -> None:
            async with db.watch(prefix=prefix, after=after) as changes:
                async for change in changes:
                    if change.entry is not None:
                        self.connection.post(
                            self._deliver_broadcast, queue, kind, pattern, change.entry.raw
                        )

        context = RecipeCallContext(db, f"the queue {queue!r}", None)
        with suppress(Compacted):
            await context.retry_while_unavailable(partial(follow, after))
        while True:  # the messages that it has missed are gone
            with suppress(Compacted):
                await context.retry_while_unavailable(partial(follow, None))

    def _deliver_broadcast(self, queue: str, kind: str, pattern: str, data: bytes) -> bool:
        message = _decode(data)
        routing_key = message["properties"]["delivery_info"]["routing_key"] or ""
        is_match = not self.closed and self._matches(kind, pattern, routing_key)
        return is_match and self._deliver(queue, message, None)

    def _deliver_claim(self, claim: Claim, data: bytes) -> bool:
        message = _decode(data)
        message["properties"]["delivery_info"]["redelivered"] = claim.ticket.interruptions > 0
        if is_delivered := self._deliver(unquote(claim.ticket.queue), message, claim):
            return is_delivered
        return self._settle(claim, is_done=False, is_interrupted=False)

    def _deliver(self, queue: str, message: dict[str, Any], claim: Claim | None) -> bool:
        for name, no_ack, callback in self._subscriptions.values():
            if name == queue:
                tag = message["properties"]["delivery_tag"] = next(self._tags)
                if claim is not None:
                    self._claims[tag] = claim
                if no_ack:
                    self.basic_ack(tag)
                callback(self.Message(message, channel=self))
                return True
        return False

    def basic_ack(self, delivery_tag: str, multiple: bool = False) -> None:
        self.basic_reject(delivery_tag)

    def basic_reject(self, delivery_tag: str, requeue: bool = False) -> None:
        if (claim := self._claims.pop(delivery_tag, None)) is not None:
            self._settle(claim, is_done=not requeue, is_interrupted=True)

    def _settle(self, claim: Claim, *, is_done: bool, is_interrupted: bool) -> bool:
        if self._consumer is not None:
            self.connection.call_soon(self._consumer.settle, claim, is_done, is_interrupted)
        return False

    def basic_get(self, queue: str, no_ack: bool = False, **_: Any) -> None:
        raise NotImplementedError("Kvorum only delivers messages to consumers")

    @property
    def is_full(self) -> bool:
        return 0 < self._prefetch_count <= len(self._claims)

    def close(self) -> None:
        """Wait until the acknowledgments are stored, and the other messages are back."""
        for tag in list(self._subscriptions):
            self.basic_cancel(tag)
        consumer, self._consumer = self._consumer, None
        if consumer is not None:
            self.connection.call_soon(consumer.close)
            self.connection.finish_task(self._consumer_task)
        super().close()
