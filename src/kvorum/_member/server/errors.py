"""The reasons why a member cannot start or continue."""

from __future__ import annotations

from typing import Final

from kvorum._member.backend import CorruptDatabaseError
from kvorum._member.wal.errors import (
    CorruptLogError,
    LogNotFoundError,
    MissingSegmentError,
    SnapshotMismatchError,
    SnapshotNotFoundError,
    UnexpectedEOFError,
)
from kvorum._wire.net.urls import URL

TOO_MANY_LEARNERS_TEXT: Final = "membership: too many learner members in cluster"
"""etcd's message for a member that starts and finds more learners than ``--max-learners``. Clients
receive the same error with the prefix ``etcdserver`` (`errors.TooManyLearners`)."""


class StartError(Exception):
    """Raised when the member cannot start. The message explains the cause and the solution."""


class ListenError(StartError):
    """Raised when the member cannot listen on one of its URLs."""

    def __init__(self, url: URL, error: OSError) -> None:
        super().__init__(f"listen {url}: {error.strerror or error}")
        self.address = url.netloc


class BadDataDirectoryError(StartError):
    """Raised when the files in the data directory do not belong together, or cannot be used."""


class DataFormatError(StartError):
    """Raised when the data directory is from an earlier or a later release."""


class UnusableDatabaseError(BadDataDirectoryError):
    """Raised at startup when the database is missing, empty, outdated or corrupt."""


class KeyIndexMismatchError(UnusableDatabaseError):
    """Raised for a database that passes its own checks, but contradicts its index, or was written
    with one that was wrong."""


class DivergedDatabaseError(CorruptDatabaseError):
    """Raised when a running member finds that its data differs from that of the majority."""


class UnverifiedDatabaseError(CorruptDatabaseError):
    """Raised when a running member sees signs of damage that it can only check on closed files."""


class LogLossError(BadDataDirectoryError):
    """Raised when the log lacks entries that this member has acknowledged."""


class LogDatabaseMismatchError(LogLossError):
    """Raised when the log and the database belong to different histories."""


class BadInitialClusterError(StartError):
    """Raised when the flags do not describe a cluster that this member could start."""


class AlreadyBootstrappedError(BadInitialClusterError):
    """Raised when the cluster knows this member, although its directory is empty."""


LOG_LOSS_ERRORS: Final = (
    AlreadyBootstrappedError,
    CorruptLogError,
    MissingSegmentError,
    LogNotFoundError,
    SnapshotMismatchError,
    SnapshotNotFoundError,
    UnexpectedEOFError,
    LogLossError,
)
"""The startup errors that mean that the log may lack something that this member has
acknowledged."""


class ClusterJoinError(StartError):
    """Raised when no running member responds, when the running cluster does not match the
    configured one, or when it rejects this member."""


class DiscoveryError(StartError):
    """Raised when the discovery service did not return the members of the new cluster."""


class CorruptMemberError(StartError):
    """Raised when this member finds, before it starts serving, that its keys differ from those of
    another member."""


class MemberRemovedError(StartError):
    """Raised when this member was removed from its cluster. This is not a failure: the process
    exits with code 0."""

    def __init__(self) -> None:
        super().__init__("the member has been permanently removed from the cluster")


class ApplyError(Exception):
    """Raised when the log contains an entry that this member cannot apply. The member must stop,
    because skipping the entry would make its state differ from that of the other members."""
