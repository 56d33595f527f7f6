"""Gives tests access to the sidecar of an in-process member."""

from __future__ import annotations

from kvorum._member.ipc import to_sidecar
from kvorum._operations.sidecar.in_process import InProcessSidecarLauncher
from kvorum._operations.sidecar.insight.service import InsightService
from kvorum.embed import Member


async def get_sidecar_insight(member: Member) -> InsightService:
    """Return the sidecar's `InsightService` once it has processed all pending reports."""
    sidecar = member.server.sidecar
    if not isinstance(sidecar.launch, InProcessSidecarLauncher):
        # The launcher is normally created on demand, so it might not exist yet.
        sidecar.launch = InProcessSidecarLauncher(member.server.state.store)
    await sidecar.call(
        to_sidecar.COMPACTING, 0
    )  # returns only after all earlier reports are processed
    assert isinstance(sidecar.launch, InProcessSidecarLauncher)
    return sidecar.launch.handlers.insight
