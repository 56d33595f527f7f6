"""The JSON form of a `PersistentNodeState`."""

from __future__ import annotations

from typing import Any

from kvorum.autocluster.bootstrap_protocol import (
    BootstrapProposal,
    NodeLifecycleStage,
    PersistentNodeState,
)


def state_to_json(state: PersistentNodeState) -> dict[str, Any]:
    """The keys are stored on disk and sent to other nodes, so they must not change."""
    proposal = None
    if state.proposal is not None:
        token, nodes, members, backup, password_hash = state.proposal
        proposal = {"token": token, "copies": nodes, "members": members, "backup": backup}
        proposal["password_hash"] = password_hash
    return {
        "name": state.name,
        "stage": state.stage,
        "cluster": state.cluster,
        "charter": proposal,
        "successor": state.successor,
    }


def state_from_json(data: Any) -> PersistentNodeState:
    """Raises KeyError, TypeError or ValueError if the value is invalid."""
    proposal = data["charter"]
    if proposal is not None:
        nodes = tuple((address, name) for address, name in proposal["copies"])
        restore = proposal.get("backup", ""), proposal.get("password_hash", "")
        proposal = BootstrapProposal(proposal["token"], nodes, proposal["members"], *restore)
    return PersistentNodeState(
        data["name"],
        NodeLifecycleStage(data["stage"]),
        data["cluster"],
        proposal,
        data.get("successor", ""),
    )
