"""Checks whether a log entry can be applied. This is done before an entry from another member
enters this member's log, and for the entries that are in the log at startup.

An entry that cannot be applied stops the member, and does so again at each start, because it stays
in the log. Entries that only etcd's members write are accepted if etcd intends them for all
members: `state_machine` has a handler for them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from google.protobuf.message import DecodeError

from kvorum._member.membership import conf_change_codec
from kvorum._member.membership.cluster import check_version_supported
from kvorum._member.raft.codec import decode_conf_change
from kvorum._member.raft.types import NONE, ConfChangeType, Entry, EntryType
from kvorum._member.server.apply.v2request import is_v2_request, parse_v2_request
from kvorum._member.server.consensus.proposer import Proposal, Proposer
from kvorum._member.server.errors import ApplyError
from kvorum._member.server.kv.request_types import EmptyOp, KvRequest, RangeOp
from kvorum._wire.pb import etcdserverpb as pb


def validate_entry(entry: Entry, proposer: Proposer) -> Proposal | None:
    """Check an entry, and return its request. Return None for an entry without a request: a
    membership change, a request of etcd's v2 API, or the empty entry that starts a leader's term.

    Raises:
        ApplyError: applying the entry would stop the member.
    """
    data = entry.data
    try:
        if entry.type is not EntryType.NORMAL:
            _validate_conf_change(entry)
            return None
        # A new leader starts its term with an empty entry (Raft paper, section 8).
        if not data:
            return None
        if is_v2_request(data):
            parse_v2_request(data)
            return None
        proposal = proposer.decode_and_match_entry(data)
        validate = _VALIDATORS.get(proposal.kind)
        if validate is not None:
            validate(proposal.request)
    except (ValueError, AssertionError, DecodeError) as error:
        # A proposal forwarded by another member has no index yet: the leader assigns it.
        name = f"entry {entry.index}" if entry.index else "an entry"
        raise ApplyError(f"{name} cannot be applied: {error}") from error
    return proposal


def _validate_conf_change(entry: Entry) -> None:
    """Raise ValueError for an invalid membership change."""
    if entry.type is not EntryType.CONF_CHANGE:
        raise ValueError(f"it has type {entry.type}")
    change = decode_conf_change(entry.data)
    if change.type is ConfChangeType.REMOVE_NODE:
        return
    member = conf_change_codec.parse_change_member(change)
    if change.type is ConfChangeType.UPDATE_NODE or conf_change_codec.is_promotion(change):
        return  # if the member does not exist, the change is rejected when it is applied
    # Raft uses id 0 for "no member".
    if member.id == NONE:
        raise ValueError("it adds member 0")


def _validate_txn_ops(request: KvRequest) -> None:
    """Raise ValueError for a transaction with an empty operation, or with a range that is sorted by
    an unknown field. These also crash etcd's members."""
    for step in request.steps:
        # This member would reject such a request from a client, but another member may have
        # accepted it.
        if isinstance(step, EmptyOp) or (
            isinstance(step, RangeOp) and step.sort_target not in _SORT_TARGETS
        ):
            raise ValueError("a transaction has an invalid operation, on which etcd would crash")


_SORT_TARGETS: Final = frozenset(pb.RangeRequest.SortTarget.values())


_VALIDATORS: Final[dict[str, Callable[[Any], object]]] = {
    "txn": _validate_txn_ops,
    "cluster_version_set": lambda request: check_version_supported(request.ver),
}
"""Additional checks for some kinds of requests. The other kinds need none: whatever such a request
contains, the worst result is an error response."""
