"""The file in which a node keeps its `PersistentNodeState`."""

from __future__ import annotations

import json
import os
from typing import Any, Final

from kvorum.autocluster.bootstrap_protocol import (
    BootstrapProposal,
    NodeLifecycleStage,
    PersistentNodeState,
)
from kvorum.provisioning.errors import SetupError
from kvorum.provisioning.member_dir import MemberDir, read_text_or_empty, write_private_file

STATE_FILE: Final = "copy.json"


def load_state(member_dir: MemberDir) -> PersistentNodeState | None:
    """Return the state; None if there is no file. Raises `SetupError` if it is damaged."""
    path = os.path.join(member_dir.path, STATE_FILE)
    if os.path.exists(path):
        try:
            return state_from_json(json.loads(read_text_or_empty(path)))
        except (KeyError, TypeError, ValueError):
            raise SetupError(
                f"{path} is damaged: if a majority of the members is running, delete"
                f" {member_dir.path}, and this instance joins again"
            ) from None
    return None


def write_state(member_dir: MemberDir, state: PersistentNodeState) -> None:
    write_private_file(os.path.join(member_dir.path, STATE_FILE), json.dumps(state_to_json(state)))


def state_to_json(state: PersistentNodeState) -> dict[str, Any]:
    """The keys are stored on disk and sent to other nodes, so they must not change."""
    proposal = None
    if state.proposal is not None:
        token, nodes, members, backup = state.proposal
        proposal = {"token": token, "copies": nodes, "members": members, "backup": backup}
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
        backup = proposal.get("backup", "")
        proposal = BootstrapProposal(proposal["token"], nodes, proposal["members"], backup)
    return PersistentNodeState(
        data["name"],
        NodeLifecycleStage(data["stage"]),
        data["cluster"],
        proposal,
        data.get("successor", ""),
    )
