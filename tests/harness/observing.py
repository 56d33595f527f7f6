"""The sidecar of a member that does everything in the test's own process."""

from __future__ import annotations

from kvorum.embed import Member
from kvorum.sidecar.inline import InProcessSidecarLauncher
from kvorum.sidecar.insight.insight import InsightService


async def get_sidecar_insight(member: Member) -> InsightService:
    """What the sidecar knows, with everything that has happened until now."""
    sidecar = member.server.sidecar
    if not isinstance(sidecar.launch, InProcessSidecarLauncher):
        sidecar.launch = InProcessSidecarLauncher(
            member.server.state.store
        )  # it was not needed until now
    await sidecar.call("compacting", 0)  # which is not answered before all reports are read
    assert isinstance(sidecar.launch, InProcessSidecarLauncher)
    return sidecar.launch.handlers.insight
