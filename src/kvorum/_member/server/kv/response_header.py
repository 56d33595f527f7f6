"""Encodes the ResponseHeader at the start of every response."""

from __future__ import annotations

from kvorum._common.types import MemberID, Revision, Term
from kvorum._wire.pb.varint import encode_varint
from kvorum._wire.pb.wire_encoding import encode_int64_field


class ResponseHeaderEncoder:
    """Encodes ``{cluster_id, member_id, revision, raft_term}`` as field 1 of a reply.

    Only the revision changes often. So the other parts are encoded once, and the last header is
    reused as long as the revision stays the same, as it does for all reads between two writes.
    """

    def __init__(self, cluster: int, member: MemberID) -> None:
        # This ends with the key of the revision (field 3), whose value follows.
        self._prefix = b"%b%b\x18" % (encode_int64_field(1, cluster), encode_int64_field(2, member))
        self._suffix = b""
        self._last_revision = -1
        self._last_header = b""
        self.term = Term(0)

    def set_term(self, term: Term) -> None:
        self.term = term
        self._suffix = encode_int64_field(4, term)
        # The cached header contains the old term.
        self._last_revision = -1

    def encode(self, revision: Revision) -> bytes:
        """Return the header for a revision as a complete field: key, length and message."""
        if revision != self._last_revision:
            body = b"%b%b%b" % (self._prefix, encode_varint(revision), self._suffix)
            self._last_header = b"\n%b%b" % (encode_varint(len(body)), body)
            self._last_revision = revision
        return self._last_header


def encode_revision_only_header(revision: Revision) -> bytes:
    """Return the header for the response to an operation within a transaction. As in etcd, it
    contains only the revision."""
    body = encode_int64_field(3, revision)
    return b"\n%b%b" % (encode_varint(len(body)), body)
