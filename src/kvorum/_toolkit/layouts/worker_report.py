"""What a consumer of tasks tells operators about itself. No consumer relies on it."""

from __future__ import annotations

import json
from typing import Final, NamedTuple

REPORT_SECONDS: Final = 5.0
"""A consumer writes its report when its queues change, and otherwise at most this often."""


class WorkerReport(NamedTuple):
    """The names of queues are escaped, as in keys, and have no suffix for split messages."""

    name: str
    queues: list[str]
    """Those that it takes messages from."""
    running: dict[str, list[str]]
    """By queue, the IDs of the tickets whose tasks were running, even if they were acknowledged."""

    def encode(self) -> bytes:
        return json.dumps(self._asdict()).encode()

    @classmethod
    def decode(cls, value: bytes) -> WorkerReport | None:
        """Return None for a value that no consumer has written."""
        try:
            fields = json.loads(value)
            running = {queue: list(map(str, ids)) for queue, ids in fields["running"].items()}
            return cls(str(fields["name"]), list(map(str, fields["queues"])), running)
        except (ValueError, TypeError, KeyError, AttributeError, RecursionError):
            return None
