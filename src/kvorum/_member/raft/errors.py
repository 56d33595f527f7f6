"""The errors of the raft core.

``RaftError`` and its subclasses are expected failures, which the caller handles. An
``InvariantViolationError`` means a bug or a corrupted log: the member must stop, because continuing
could lose committed data.
"""

from __future__ import annotations


class RaftError(Exception):
    """Raised when a raft operation fails in an expected way. The messages are etcd's."""

    message = ""

    def __init__(self, message: str = "") -> None:
        super().__init__(message or self.message)


class ProposalDroppedError(RaftError):
    """Raised when a proposal cannot be accepted at the moment. The proposer can retry it."""

    message = "raft proposal dropped"


class StepPeerNotFoundError(RaftError):
    """Raised when a response comes from a member that is not in the configuration."""

    message = "raft: cannot step as peer not found"


class LogCompactedError(RaftError):
    """Raised when the requested entry has been compacted. A snapshot includes it."""

    message = "requested index is unavailable due to compaction"


class LogUnavailableError(RaftError):
    """Raised when the requested entry is after the end of the log."""

    message = "requested entry at index is unavailable"


class SnapshotOutOfDateError(RaftError):
    """Raised when a snapshot is not newer than the one already stored."""

    message = "requested index is older than the existing snapshot"


class ConfChangeError(RaftError):
    """Raised when a configuration change would break an invariant of the membership."""


class DecodeError(RaftError, ValueError):
    """Raised when bytes cannot be decoded as a raftpb message."""


class InvariantViolationError(RuntimeError):
    """Raised when raft finds an impossible state. The member must stop."""
