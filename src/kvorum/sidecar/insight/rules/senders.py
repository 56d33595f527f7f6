"""Clients that send too much."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from kvorum.common.pb import insightpb as pb
from kvorum.sidecar.insight.rules.odd import BUSY, ODD
from kvorum.sidecar.insight.rules.scene import Scene
from kvorum.sidecar.insight.rules.words import percent, traffic

MOST: Final = 0.5
"""Share of all requests or bytes."""
MANY_CALLS: Final = 500
"""Requests per second. Fewer are never a problem."""
MANY_BYTES: Final = 20e6
"""Bytes per second."""
REPEATED: Final = (5, 5e6)
"""Requests and bytes per second that are too many together. On a busy machine, a loop that reads
large values stays below `MANY_BYTES`. A single large response, such as a snapshot, is no loop."""


def flood(scene: Scene) -> Iterator[pb.Finding]:
    """Report clients that cause most of the requests or most of the bytes, if they send far more
    than before, or a member is overloaded."""
    if scene.traffic is None:
        return
    everything = scene.traffic.all
    for sender in scene.traffic.senders:
        calls = sender.calls >= max(MANY_CALLS, MOST * everything.calls)
        least = REPEATED[1] if sender.calls >= REPEATED[0] else MANY_BYTES
        loud = sender.bytes >= max(least, MOST * everything.bytes)
        if (calls or loud) and (_grown(scene, sender) or _suffers(scene)):
            yield _flooding(sender, everything)


def _flooding(sender: pb.Load, everything: pb.Load) -> pb.Finding:
    share = sender.bytes / everything.bytes if everything.bytes else 0.0
    prefix = sender.prefix.decode("utf-8", "replace")
    where = f" under {prefix}" if prefix else ""
    advice = " Consider a watch." if sender.method == "Range" else ""
    name = f"User {sender.user}" if sender.user else sender.address or "A client"
    return pb.Finding(
        severity=pb.WARNING,
        fault=f"{name} is flooding the cluster.",
        figures=f"{sender.address or 'It'} sends {sender.calls:,.0f} requests/s{where}"
        f" ({traffic(sender.bytes)}/s, {percent(share)} of traffic).{advice}",
        link=f"#/traffic?user={sender.user}" if sender.user else "#/traffic",
        user=sender.user,
        address=sender.address,
        prefix=sender.prefix,
    )


def _grown(scene: Scene, sender: pb.Load) -> bool:
    """Whether a client sends far more than in the last hour."""
    if scene.usual is None:
        return False
    key = (sender.user, sender.address)
    before = [one for one in scene.usual.senders if (one.user, one.address) == key]
    if not before:
        return True
    return sender.calls >= ODD * before[0].calls or sender.bytes >= ODD * before[0].bytes > 0


def _suffers(scene: Scene) -> bool:
    return any(member.cpu >= BUSY for member in scene.answering)
