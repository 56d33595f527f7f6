"""All errors that an etcd client can receive, with their status codes and messages.

Each class is one of etcd's client-visible errors (``rpctypes`` in etcd's Go client). It has the
same gRPC code and exactly the same message as in etcd, because client libraries compare the text.
Any part of Kvorum can raise these errors, and the API layer sends the code and message unchanged.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import ClassVar

from kvorum._common.status_codes import MEMORY_BUDGET_EXHAUSTED_MESSAGE
from kvorum._common.status_codes import Code as Code

ErrorReporter = Callable[[str, BaseException], None]
"""Called when an internal error occurs while serving a client.

It receives what was being served, such as ``POST /v3/kv/put`` or the path of a method, and the
exception. Invalid requests do not count as internal errors: the client receives an error response.
"""


class EtcdError(Exception):
    """Raised for an expected failure. The client receives this code and message.

    ``by_message`` finds the class of an error if only its message is known.
    """

    code: ClassVar[Code] = Code.UNKNOWN
    message: ClassVar[str] = ""
    by_message: ClassVar[dict[str, type[EtcdError]]] = {}

    def __init_subclass__(cls, *, code: Code | None = None, message: str = "") -> None:
        """Register the class by its message.

        A class without a message is the base class for errors with its code.
        """
        super().__init_subclass__()
        if message in EtcdError.by_message:
            raise TypeError(f"{cls.__name__}: the text {message!r} is taken")
        if code is not None:
            cls.code = code
        if message:
            cls.message = message
            EtcdError.by_message[message] = cls

    def __str__(self) -> str:
        return self.message


class FatalCorruptionError(Exception):
    """The base class for corruption that stops the member.

    This is not an `EtcdError`, which would become the result of an entry on this member only.
    """


def status_for_exception(error: Exception) -> tuple[Code, str]:
    """Return the code and message for a call that an unexpected exception has ended.

    The exception's own message is left out, because it may contain keys and values.
    """
    if isinstance(error, FatalCorruptionError):
        # With this code, etcd's clients retry a read on another member.
        return Code.UNAVAILABLE, "kvorum: this member's database is damaged"
    return Code.INTERNAL, f"internal error: {type(error).__name__}"


class FailedPrecondition(EtcdError, code=Code.FAILED_PRECONDITION): ...


class InvalidArgument(EtcdError, code=Code.INVALID_ARGUMENT): ...


class Unavailable(EtcdError, code=Code.UNAVAILABLE): ...


class EmptyKey(InvalidArgument, message="etcdserver: key is not provided"): ...


class KeyNotFound(InvalidArgument, message="etcdserver: key not found"): ...


class ValueProvided(InvalidArgument, message="etcdserver: value is provided"): ...


class LeaseProvided(InvalidArgument, message="etcdserver: lease is provided"): ...


class TooManyOps(InvalidArgument, message="etcdserver: too many operations in txn request"): ...


class DuplicateKey(InvalidArgument, message="etcdserver: duplicate key given in txn request"): ...


class InvalidClientAPIVersion(
    InvalidArgument, message="etcdserver: invalid client api version"
): ...


class InvalidSortOption(InvalidArgument, message="etcdserver: invalid sort option"): ...


class Compacted(
    EtcdError,
    code=Code.OUT_OF_RANGE,
    message="etcdserver: mvcc: required revision has been compacted",
): ...


class FutureRev(
    EtcdError,
    code=Code.OUT_OF_RANGE,
    message="etcdserver: mvcc: required revision is a future revision",
): ...


class NoSpace(
    EtcdError, code=Code.RESOURCE_EXHAUSTED, message="etcdserver: mvcc: database space exceeded"
): ...


class LeaseNotFound(
    EtcdError, code=Code.NOT_FOUND, message="etcdserver: requested lease not found"
): ...


class LeaseExist(FailedPrecondition, message="etcdserver: lease already exists"): ...


class LeaseTTLTooLarge(
    EtcdError, code=Code.OUT_OF_RANGE, message="etcdserver: too large lease TTL"
): ...


class WatchCanceled(EtcdError, code=Code.CANCELLED, message="etcdserver: watch canceled"): ...


class MemberExist(FailedPrecondition, message="etcdserver: member ID already exist"): ...


class PeerURLExist(FailedPrecondition, message="etcdserver: Peer URLs already exists"): ...


class MemberNotEnoughStarted(
    EtcdError,
    code=Code.UNKNOWN,
    message="etcdserver: re-configuration failed due to not enough started members",
): ...


class MemberBadURLs(InvalidArgument, message="etcdserver: given member URLs are invalid"): ...


class MemberNotFound(EtcdError, code=Code.NOT_FOUND, message="etcdserver: member not found"): ...


class MemberNotLearner(
    FailedPrecondition, message="etcdserver: can only promote a learner member"
): ...


class LearnerNotReady(
    FailedPrecondition,
    message="etcdserver: can only promote a learner member which is in sync with leader",
): ...


class TooManyLearners(
    FailedPrecondition, message="etcdserver: too many learner members in cluster"
): ...


class ClusterIDMismatch(FailedPrecondition, message="etcdserver: cluster ID mismatch"): ...


class RequestTooLarge(InvalidArgument, message="etcdserver: request is too large"): ...


class RequestTooManyRequests(
    EtcdError, code=Code.UNKNOWN, message="etcdserver: too many requests"
): ...


class RootUserNotExist(FailedPrecondition, message="etcdserver: root user does not exist"): ...


class RootRoleNotExist(
    FailedPrecondition, message="etcdserver: root user does not have root role"
): ...


class UserAlreadyExist(FailedPrecondition, message="etcdserver: user name already exists"): ...


class UserEmpty(InvalidArgument, message="etcdserver: user name is empty"): ...


class UserNotFound(FailedPrecondition, message="etcdserver: user name not found"): ...


class RoleAlreadyExist(FailedPrecondition, message="etcdserver: role name already exists"): ...


class RoleNotFound(FailedPrecondition, message="etcdserver: role name not found"): ...


class RoleEmpty(InvalidArgument, message="etcdserver: role name is empty"): ...


class AuthFailed(
    InvalidArgument, message="etcdserver: authentication failed, invalid user ID or password"
): ...


class PermissionNotGiven(InvalidArgument, message="etcdserver: permission not given"): ...


class PermissionDenied(
    EtcdError, code=Code.PERMISSION_DENIED, message="etcdserver: permission denied"
): ...


class RoleNotGranted(FailedPrecondition, message="etcdserver: role is not granted to the user"): ...


class PermissionNotGranted(
    FailedPrecondition, message="etcdserver: permission is not granted to the role"
): ...


class AuthNotEnabled(FailedPrecondition, message="etcdserver: authentication is not enabled"): ...


class InvalidAuthToken(
    EtcdError, code=Code.UNAUTHENTICATED, message="etcdserver: invalid auth token"
): ...


class InvalidAuthMgmt(InvalidArgument, message="etcdserver: invalid auth management"): ...


class AuthOldRevision(InvalidArgument, message="etcdserver: revision of auth store is old"): ...


class NoLeader(Unavailable, message="etcdserver: no leader"): ...


class NotLeader(FailedPrecondition, message="etcdserver: not leader"): ...


class LeaderChanged(Unavailable, message="etcdserver: leader changed"): ...


class NotCapable(FailedPrecondition, message="etcdserver: not capable"): ...


class Stopped(Unavailable, message="etcdserver: server stopped"): ...


class Timeout(Unavailable, message="etcdserver: request timed out"): ...


class TimeoutDueToLeaderFail(
    Unavailable, message="etcdserver: request timed out, possibly due to previous leader failure"
): ...


class TimeoutDueToConnectionLost(
    Unavailable, message="etcdserver: request timed out, possibly due to connection lost"
): ...


class TimeoutWaitAppliedIndex(
    Unavailable,
    message="etcdserver: request timed out, waiting for the applied index took too long",
): ...


class Unhealthy(Unavailable, message="etcdserver: unhealthy cluster"): ...


class Corrupt(EtcdError, code=Code.DATA_LOSS, message="etcdserver: corrupt cluster"): ...


class MemoryBudgetExhausted(
    EtcdError, code=Code.RESOURCE_EXHAUSTED, message=MEMORY_BUDGET_EXHAUSTED_MESSAGE
): ...


class StalledCallEnded(
    EtcdError,
    code=Code.UNAVAILABLE,
    message="kvorum: the call made no progress while others waited for its memory, and may have"
    " been executed; if this happens often, raise --memory-budget-bytes",
): ...


class ResponseExceedsMemoryBudget(
    EtcdError,
    code=Code.RESOURCE_EXHAUSTED,
    message="kvorum: the response needs too much memory; request fewer keys, or raise"
    " --memory-budget-bytes",
): ...


class SlowClientBlockedCompaction(
    EtcdError,
    code=Code.ABORTED,
    message="kvorum: the client read its response so slowly that it kept a compaction waiting",
): ...


class ExecutedButResponseDropped(
    EtcdError,
    code=Code.UNKNOWN,  # not one that invites a retry
    message="kvorum: the request was executed, but its response was dropped, because it needed too"
    " much of --memory-budget-bytes or was read too slowly",
): ...


class ExecutedButResponseTooLarge(
    EtcdError,
    code=Code.UNKNOWN,  # not one that invites a retry
    message="kvorum: the request was executed, but its response would be larger than 2 GiB",
): ...


class CorruptRecord(
    EtcdError,
    code=Code.DATA_LOSS,
    message="kvorum: a value on this member's disk is damaged, and no other member has sent a copy",
): ...


class AppliedButResponseCorrupt(
    EtcdError,
    code=Code.DATA_LOSS,
    message="kvorum: the request was applied, but a value for its response is damaged on this"
    " member's disk",
): ...


class RepairInProgress(
    EtcdError,
    code=Code.UNAVAILABLE,
    message="kvorum: this member is waiting for a copy of a damaged value",
): ...


class NotSupportedForLearner(
    FailedPrecondition, message="etcdserver: rpc not supported for learner"
): ...


class BadLeaderTransferee(FailedPrecondition, message="etcdserver: bad leader transferee"): ...


class WrongDowngradeVersionFormat(
    InvalidArgument, message="etcdserver: wrong downgrade target version format"
): ...


class InvalidDowngradeTargetVersion(
    InvalidArgument, message="etcdserver: invalid downgrade target version"
): ...


class ClusterVersionUnavailable(
    FailedPrecondition, message="etcdserver: cluster version not found during downgrade"
): ...


class DowngradeInProcess(
    FailedPrecondition, message="etcdserver: cluster has a downgrade job in progress"
): ...


class NoInflightDowngrade(FailedPrecondition, message="etcdserver: no inflight downgrade job"): ...


class Canceled(EtcdError, code=Code.CANCELLED, message="etcdserver: request canceled"): ...


class DeadlineExceeded(
    EtcdError, code=Code.DEADLINE_EXCEEDED, message="etcdserver: context deadline exceeded"
): ...


class ContextDeadlineExceeded(
    EtcdError, code=Code.DEADLINE_EXCEEDED, message="context deadline exceeded"
):
    """Raised when there was no leader during the whole time that the request waited.

    etcd's Go client repeats the request, so this is only for requests that Raft has not received.
    Here, etcd passes on Go's own error, so the message lacks the usual prefix.
    """
