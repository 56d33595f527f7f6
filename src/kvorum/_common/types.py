"""Types used by many packages: numbers that must not be confused, and the sender of a request."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple, NewType, Protocol

Term = NewType("Term", int)
"""A raft term, counted from 1."""

Index = NewType("Index", int)
"""A position in the raft log, counted from 1; 0 is before the first entry."""

MemberID = NewType("MemberID", int)
"""The unsigned 64-bit ID of a member. 0 means none."""

LeaseID = NewType("LeaseID", int)
"""The signed 64-bit ID of a lease. 0 means none."""

Revision = NewType("Revision", int)
"""A main revision of the key space. An empty store is at revision 1."""

RevKey = NewType("RevKey", bytes)
"""A full revision as it is stored.

It consists of the main revision (8 bytes, big-endian), ``_``, the sub revision (8 bytes), and ``t``
if it is a tombstone. These bytes sort in the order of the revisions, and serve both as database key
and as index entry.
"""


KeyValuePair = tuple[bytes, bytes]
"""A key and its value."""

Certificate = Mapping[str, Any]
"""A certificate in the form returned by ``SSLObject.getpeercert``."""


class Principal(NamedTuple):
    """The sender of a request, for checking permissions.

    It consists of a user, and the auth revision at which the user was identified. It is stored with
    the request in the log.
    """

    user: str
    auth_revision: int


ANONYMOUS: Final = Principal("", 0)
"""Used if authentication is disabled, or for the server's own requests."""

UNAUTHENTICATED_PRINCIPAL: Final = Principal("", -1)
"""A client that has not authenticated, although authentication is enabled."""

INVALID_TOKEN_PRINCIPAL: Final = Principal("", -2)
"""A client whose token is invalid."""


class BucketStore(Protocol):
    """The part of the backend that stores the lists of members, users and alarms."""

    def get(self, bucket: str, key: bytes) -> bytes | None: ...
    def put(self, bucket: str, key: bytes, value: bytes) -> None: ...
    def delete(self, bucket: str, key: bytes) -> None: ...
    def range(self, bucket: str, lo: bytes, hi: bytes | None) -> Iterable[tuple[bytes, bytes]]: ...
