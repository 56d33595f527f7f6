"""How recipes and integrations recognize the keys of a later release.

No release so far writes the key ``format`` below the prefix of a recipe or an integration. A
release whose keys this one would misread writes its version there first. So a missing key means
today's format or an earlier one, and one condition in a transaction is enough to check that.

A value that stands alone, such as the schedule of a leader job, carries its version itself.

Counters and typed values have no version, because applications read those keys directly. Celery's
result backend checks ``format`` at most every 10 seconds, so a later release must wait that long
before it converts results.
"""

from __future__ import annotations

from typing import Final, TypeVar

from kvorum._common.stored_formats import describe_later
from kvorum.client.errors import InvalidRequest
from kvorum.client.results import CommitResult
from kvorum.client.txn_ops import Key

T = TypeVar("T")

FORMAT_KEY: Final = Key("format")


class LaterFormat(InvalidRequest):
    """Raised when data is from a later release."""

    @classmethod
    def of(cls, what: str) -> LaterFormat:
        return cls(describe_later(what))


def refuse_if_later(result: CommitResult[T], what: str) -> CommitResult[T]:
    """Return the result of a transaction whose only condition was that the key is missing. Raises
    LaterFormat if it was not."""
    if not result:
        raise LaterFormat.of(what)
    return result
