"""The reasons why a member cannot start or continue."""

from __future__ import annotations

from typing import Final

from kvorum.common.net.urls import URL
from kvorum.member.backend import CorruptError
from kvorum.member.wal.errors import (
    BrokenSequence,
    CorruptLog,
    LogNotFound,
    SnapshotMismatch,
    SnapshotNotFound,
    UnexpectedEOF,
)

TOO_MANY_LEARNERS: Final = "membership: too many learner members in cluster"
"""etcd's message for a member that starts and finds more learners than ``--max-learners``. Clients
receive the same error with the prefix ``etcdserver`` (`errors.TooManyLearners`)."""


class StartError(Exception):
    """Raised when the member cannot start. The message explains the cause and the solution."""


class CannotListen(StartError):
    """Raised when the member cannot listen on one of its URLs."""

    def __init__(self, url: URL, error: OSError) -> None:
        super().__init__(f"listen {url}: {error.strerror or error}")
        self.address = url.netloc


class BadDataDirectory(StartError):
    """Raised when the files in the data directory do not belong together, or cannot be used."""


class DamagedDatabase(BadDataDirectory):
    """Raised when a start finds the database missing, empty, outdated or damaged."""


class SuspectDatabase(DamagedDatabase):
    """Raised for a database that passes its own checks, but contradicts its index, or was written
    with one that was wrong."""


class DivergedDatabase(CorruptError):
    """Raised when a running member finds that its data differs from that of the majority."""


class IncompleteLog(CorruptError):
    """Raised when a database that is being rebuilt turns out to lack data that predates the log."""


class LostLog(BadDataDirectory):
    """Raised when the log lacks entries that this member has acknowledged."""


class RolledBackLog(LostLog):
    """Raised when only the `AppliedFile` shows that the log has lost its end."""


class UnrelatedLog(LostLog):
    """Raised when the log and the database belong to different histories."""


LOST_LOG: Final = (
    CorruptLog,
    BrokenSequence,
    LogNotFound,
    SnapshotMismatch,
    SnapshotNotFound,
    UnexpectedEOF,
    LostLog,
)
"""What a start raises if the log may lack something that this member has acknowledged."""


class BadInitialCluster(StartError):
    """Raised when the flags do not describe a cluster that this member could start."""


class AlreadyStarted(BadInitialCluster):
    """Raised when the cluster knows this member, although its directory is empty."""


class CannotJoin(StartError):
    """Raised when no running member responds, when the running cluster does not match the
    configured one, or when it rejects this member."""


class DiscoveryFailed(StartError):
    """Raised when the discovery service did not return the members of the new cluster."""


class CorruptMember(StartError):
    """Raised when this member finds, before it starts serving, that its keys differ from those of
    another member."""


class MemberRemoved(StartError):
    """Raised when this member was removed from its cluster. This is not a failure: the process
    exits with code 0."""

    def __init__(self) -> None:
        super().__init__("the member has been permanently removed from the cluster")


class CannotApply(Exception):
    """Raised when the log contains an entry that this member cannot apply. The member must stop,
    because skipping the entry would make its state differ from that of the other members."""
