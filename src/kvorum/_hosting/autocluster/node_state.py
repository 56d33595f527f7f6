"""The JSON form of a `PersistentNodeState`."""

from __future__ import annotations

from typing import Any

from kvorum._hosting.autocluster.bootstrap_protocol import (
    BootstrapProposal,
    NodeLifecycleStage,
    PersistentNodeState,
)


def state_to_json(state: PersistentNodeState) -> dict[str, Any]:
    """The keys are stored on disk and sent to other nodes, so fields must keep their names."""
    return state._asdict() | {"proposal": state.proposal and state.proposal._asdict()}


def state_from_json(data: Any) -> PersistentNodeState:
    """Fields of later releases are ignored. Raises KeyError, TypeError or ValueError if the value
    is invalid."""
    state = PersistentNodeState(*(data[name] for name in PersistentNodeState._fields))
    proposal = None
    if (fields := data["proposal"]) is not None:
        proposal = BootstrapProposal(*(fields[name] for name in BootstrapProposal._fields))
        proposal = proposal._replace(
            nodes=tuple((address, name) for address, name in proposal.nodes)
        )
    return state._replace(stage=NodeLifecycleStage(state.stage), proposal=proposal)
