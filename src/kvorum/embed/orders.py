"""What `kvorum.embed.joined` and the process that it starts have in common."""

from __future__ import annotations

from typing import Final, NamedTuple

START_AGAIN: Final = 75
"""The exit code of a process whose member was removed. Its successor waits for a new seat."""
STARTING: Final = "the member's process is starting"
STOP_SECONDS: Final = 8.0
"""How long a member may take to stop before its process is ended anyway."""


class JoinOrders(NamedTuple):
    """The arguments of `kvorum.embed.join`."""

    copies: list[str]
    secret: str
    """In hexadecimal."""
    data_dir: str
    address: str
    members: int
    replace_after: float
    create: bool
    program: int
    """The program's process ID."""
    handover: float = 20.0
    """How long a member that leaves waits for its successor, in seconds. Together with
    `STOP_SECONDS`, this is less than the 30 seconds that Kubernetes allows by default."""
    cluster: str = ""
    """The token of the cluster that an earlier process of this program belonged to. Unlike the data
    directory, it cannot be deleted, so the program never continues with a different cluster."""

    def __repr__(self) -> str:
        """Omit the secret, because this text may end up in a log."""
        return f"<JoinOrders for {self.data_dir}>"
