"""The sidecar of a member that does everything in the test's own process."""

from __future__ import annotations

from kvorum.embed import Member
from kvorum.sidecar.inline import Inline
from kvorum.sidecar.insight.insight import Insight


async def insight_of(member: Member) -> Insight:
    """What the sidecar knows, with everything that has happened until now."""
    sidecar = member.server.sidecar
    if not isinstance(sidecar.launch, Inline):
        sidecar.launch = Inline(member.server.state.store)  # it was not needed until now
    await sidecar.ask("compacting", 0)  # which is not answered before all reports are read
    assert isinstance(sidecar.launch, Inline)
    return sidecar.launch.observer.insight
