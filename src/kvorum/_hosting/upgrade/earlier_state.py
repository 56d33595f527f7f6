"""Reads ``copy.json``, the state in version 1 of ``embed.join`` and ``embed.local``."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any, Final

from kvorum._hosting.autocluster.bootstrap_protocol import (
    BootstrapProposal,
    NodeLifecycleStage,
    PersistentNodeState,
    get_directory_id,
)
from kvorum._hosting.upgrade.errors import UpgradeError

_STAGES: Final = {
    "empty": NodeLifecycleStage.EMPTY,
    "promised": NodeLifecycleStage.PREPARED,
    "founder": NodeLifecycleStage.BOOTSTRAPPING,
    "member": NodeLifecycleStage.MEMBER,
    "spare": NodeLifecycleStage.STANDBY,
}


def read_earlier_state(path: Path) -> PersistentNodeState:
    """Raises UpgradeError and OSError."""
    try:
        fields = json.loads(path.read_bytes())
        return PersistentNodeState(
            _convert_name(fields["name"]),
            _STAGES[fields["stage"]],
            fields["cluster"],
            fields["charter"] and _convert_proposal(fields["charter"]),
            fields.get("successor", ""),
        )
    except (KeyError, TypeError, ValueError):
        raise UpgradeError(f"{path} is damaged, so its directory was not converted") from None


def _convert_name(name: str) -> str:
    """The first releases put the host name where the address is now. It would look like a move."""
    return name if ":" in name else get_directory_id(name)


def _convert_proposal(fields: Any) -> BootstrapProposal:
    """The names stay as they are, because they determine the IDs of the members."""
    nodes = tuple((address, name) for address, name in fields["copies"])
    restore = fields.get("backup", ""), fields.get("password_hash", "")
    return BootstrapProposal(fields["token"], nodes, fields["members"], *restore)
