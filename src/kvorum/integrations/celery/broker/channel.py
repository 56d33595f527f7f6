"""A whole channel, with the part that consumes messages."""

from __future__ import annotations

import asyncio
import atexit
import os
from collections.abc import Callable
from functools import partial
from itertools import count
from typing import Any, NamedTuple
from urllib.parse import unquote

from kombu.utils import json

from kvorum._toolkit.task_queue.holdings import Outcome
from kvorum.integrations.celery.broker import broadcasts
from kvorum.integrations.celery.broker.base_transport import BaseTransport
from kvorum.integrations.celery.broker.publishing import PublishingChannel
from kvorum.integrations.celery.broker.receiver import Delivery, Receiver
from kvorum.integrations.celery.broker.routing import escape


class _Subscription(NamedTuple):
    queue: str
    no_ack: bool
    callback: Callable[[Any], object]
    watches: list[asyncio.Task[None]]
    """Those of a queue that listens to broadcasts."""


def _decode(data: bytes) -> dict[str, Any]:
    head, _, body = data.partition(b"\n")
    return {**json.loads(head), "body": body}


def get_delivery(message: Any) -> Delivery | None:
    """Return the delivery of kombu's message, unless it needs no acknowledgment."""
    return getattr(message, "kvorum_delivery", None)


class Channel(PublishingChannel):
    do_restore = False

    def __init__(self, connection: BaseTransport, **options: Any) -> None:
        super().__init__(connection, **options)
        self._subscriptions: dict[str, _Subscription] = {}
        """By consumer tag."""
        self._unacknowledged: dict[str, Delivery] = {}
        """By delivery tag."""
        self._tags, self._prefetch_count = map(str, count(1)), 0
        self._receiver: Receiver | None = None
        self._owns_receiver = True
        self._pid = os.getpid()
        self.note_revocation: Callable[[Any], None] = lambda message: None
        """A worker replaces this. It gets each message before the consumer does."""

    # Subscribing

    def borrow_receiver(self, receiver: Receiver) -> None:
        """Consume through a receiver that outlasts this channel. Call this before consuming."""
        self._receiver, self._owns_receiver = receiver, False
        receiver.attach(self.connection, self._deliver_claimed)
        self._update_receiver()

    def basic_qos(
        self, prefetch_size: int = 0, prefetch_count: int = 0, *_: Any, **__: Any
    ) -> None:
        self._prefetch_count = prefetch_count
        self._update_receiver()

    def basic_consume(
        self, queue: str, no_ack: bool, callback: Any, consumer_tag: str, **_: Any
    ) -> None:
        self.connection.open_inbox()
        watches = self._start_watches(queue)
        self._subscriptions[consumer_tag] = _Subscription(queue, no_ack, callback, watches)
        if not watches and self._receiver is None:
            self._receiver = Receiver(self.connection)
            self._receiver.attach(self.connection, self._deliver_claimed)
            atexit.register(self._close_at_exit)
        self._update_receiver()

    def basic_cancel(self, consumer_tag: str) -> None:
        if subscription := self._subscriptions.pop(consumer_tag, None):
            for watch in subscription.watches:
                self.connection.call_soon(watch.cancel)
            self._update_receiver()
            if self._owns_receiver and not self._find_subscription(subscription.queue):
                self._put_back_undelivered(subscription.queue)

    def _put_back_undelivered(self, queue: str) -> None:
        """The caller may never wait for a message again."""
        claimed = self._receiver.deliveries.copy() if self._receiver else set()
        for delivery in claimed.difference(self._unacknowledged.values()):
            if delivery.message.ticket.base_queue == escape(queue):
                delivery.settle(Outcome.NOT_STARTED)

    def basic_get(self, queue: str, no_ack: bool = False, **_: Any) -> None:
        raise NotImplementedError(
            "Kvorum does not support basic_get and get_nowait: use a consumer, or"
            " SimpleQueue.get(timeout=...). To look at waiting tasks, run `kvorumctl queues`"
        )

    def _update_receiver(self) -> None:
        if self._receiver is not None:
            queues = {escape(one.queue) for one in self._subscriptions.values() if not one.watches}
            self._receiver.subscribe(queues, self._prefetch_count)

    def _start_watches(self, queue: str) -> list[asyncio.Task[None]]:
        transport, watches = self.connection, []
        bindings = transport.temporary.get(queue, {})
        for (exchange, pattern), after in bindings.items():
            kind = self.state.exchanges[exchange]["type"]
            deliver = partial(transport.post, self._deliver_broadcast, queue, kind, pattern)
            for prefix in broadcasts.list_prefixes(exchange, kind, pattern):
                follow = partial(broadcasts.follow, transport.async_db, prefix, after, deliver)
                watches.append(transport.start_task(follow, transport.post))
        bindings.update(dict.fromkeys(bindings))  # a later consumer must not get these again
        return watches

    # Delivering. These methods return whether they have found a callback

    def _deliver_broadcast(self, queue: str, kind: str, pattern: str, data: bytes) -> bool:
        fields = _decode(data)
        routing_key = fields["properties"]["delivery_info"]["routing_key"] or ""
        subscription = self._find_subscription(queue)
        if subscription is None or not self._matches(kind, pattern, routing_key):
            return False
        self.note_revocation(message := self._make_message(fields))
        subscription.callback(message)
        return True

    def _deliver_claimed(self, delivery: Delivery, data: bytes) -> bool:
        ticket = delivery.message.ticket
        subscription = self._find_subscription(unquote(ticket.base_queue))
        if subscription is None or not delivery.may_start:
            delivery.settle(Outcome.NOT_STARTED)
            return False
        fields = _decode(data)
        fields["properties"]["delivery_info"]["redelivered"] = ticket.interruptions > 0
        message = self._make_message(fields)
        if subscription.no_ack:
            delivery.settle(Outcome.DONE)
        else:
            self._unacknowledged[message.delivery_tag] = message.kvorum_delivery = delivery
        self.note_revocation(message)
        subscription.callback(message)
        return True

    def _find_subscription(self, queue: str) -> _Subscription | None:
        return next((one for one in self._subscriptions.values() if one.queue == queue), None)

    def _make_message(self, fields: dict[str, Any]) -> Any:
        fields["properties"]["delivery_tag"] = next(self._tags)
        return self.Message(fields, channel=self)

    # Settling

    def basic_ack(self, delivery_tag: str, multiple: bool = False) -> None:
        self.settle(delivery_tag, Outcome.DONE)

    def basic_reject(self, delivery_tag: str, requeue: bool = False) -> None:
        self.settle(delivery_tag, Outcome.INTERRUPTED if requeue else Outcome.DONE)

    def basic_recover(self, requeue: bool = False) -> None:
        for delivery_tag in list(self._unacknowledged):
            self.basic_reject(delivery_tag, requeue=True)

    def settle(self, delivery_tag: str, outcome: Outcome) -> None:
        """With a borrowed receiver, this also works after the channel has been closed."""
        if (delivery := self._unacknowledged.pop(delivery_tag, None)) is not None:
            delivery.settle(outcome)

    @property
    def is_full(self) -> bool:
        return 0 < self._prefetch_count <= len(self._unacknowledged)

    def close(self) -> None:
        for tag in list(self._subscriptions):
            self.basic_cancel(tag)
        receiver, self._receiver = self._receiver, None
        if receiver is not None and self._owns_receiver:
            atexit.unregister(self._close_at_exit)
            receiver.close()
        super().close()

    def _close_at_exit(self) -> None:
        """Acknowledgments are stored in the background, and `celery migrate` closes nothing."""
        if os.getpid() == self._pid:
            self.close()
