"""The keys behind Celery's broker, below the application's prefix.

The names of queues and exchanges are escaped, so they contain no slash or plus sign, and each is
followed by a slash. That keeps them apart from each other, and from the fences beside them.
"""

from __future__ import annotations

from typing import Final

from kvorum._toolkit.keys import LEASE_ID, Folder

BODIES: Final = "bodies/"
"""``ID.SIZE``: a message. A *split* one has its parts elsewhere (`large_values`)."""
QUEUES: Final = "queues/"
"""``QUEUE/TICKET``: the messages that wait, in order."""
BROADCASTS: Final = "broadcasts/"
"""``TOPIC/SUBJECT``: the latest message for all listeners."""
WAITING: Final = "waiting/"
"""``QUEUE/PLACE``: the consumers that wait for a message (`WaitingLine`)."""
CLAIMS: Final = "claims/"
"""``LEASE/QUEUE/TICKET``: the messages that a consumer has not acknowledged yet."""
STARTS: Final = "starts/"
"""``ID``: how often a consumer has died after it started this message, as a decimal number that
includes a start in progress. Only a message that was interrupted twice has one."""
ASIDE: Final = "aside/"
"""``QUEUE/TICKET``: the messages that keep killing their consumers. They keep their bodies and
their starts until somebody deletes or retries them."""
REVOKED: Final = "revoked/"
"""The tasks that must not start."""
REPORTS: Final = Folder("reports/", LEASE_ID)
"""A consumer's `WorkerReport`. It outlasts the lease, until the claims have been moved back."""
FAILURES: Final = "failures/"
"""``QUEUE/HOUR-CONSUMER``: how many messages have failed."""
BINDINGS: Final = "bindings/"
"""``EXCHANGE/QUEUE/PATTERN``: binds a stored queue. The value is the type of the exchange."""
LISTENERS: Final = "listeners/"
"""``EXCHANGE/PATTERN``: the same for temporary queues, so matching messages must be broadcast."""
STATE: Final = "state/"
ALIVE: Final = Folder(f"{STATE}alive/", LEASE_ID)
"""A consumer's description, on its lease."""
CONSUMERS: Final = Folder(f"{STATE}consumers/", LEASE_ID)
"""These outlast the leases."""
DELAYED: Final = f"{STATE}delayed/"
"""``TIME/QUEUE/TICKET``: a message that was interrupted repeatedly, or could not be handled."""

TICKET_FENCE: Final = f"{QUEUES}fence"
LINE_FENCE: Final = f"{WAITING}fence"
ROUTING_FENCE: Final = f"{BROADCASTS}fence"
"""For broadcasts and bindings. No consumer watches it, or the receipt that each event writes."""

SPLIT_SUFFIX: Final = "+split"
"""Follows the name of the queue or topic in the keys of a split message."""


def list_waiting_prefixes(queue: str) -> tuple[str, str]:
    """Return the prefixes of a queue's whole messages, and of its split ones."""
    return f"{QUEUES}{queue}/", f"{QUEUES}{queue}{SPLIT_SUFFIX}/"


def get_claims_prefix(consumer: str) -> str:
    return f"{CLAIMS}{consumer}/"


def get_bound_queue(binding_key: str) -> str:
    return binding_key.split("/")[2]
