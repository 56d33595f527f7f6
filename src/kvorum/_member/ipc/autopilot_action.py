"""What the autopilot in the sidecar can ask the server process to do."""

from __future__ import annotations

from typing import Final, NamedTuple

COMPACT: Final = "compact"
DEFRAGMENT: Final = "defragment"
CLEAR_ALARM: Final = "clear_alarm"
MOVE_LEADER: Final = "move_leader"


class AutopilotAction(NamedTuple):
    """A request that an operator could also send. ``target`` is a revision for `COMPACT`, and a
    member's ID otherwise. ``description`` completes the sentence "The autopilot is ...", and
    includes the reason."""

    kind: str
    target: int
    description: str
