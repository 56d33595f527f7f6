"""What the backend records about itself: the last log entry whose result it contains, Raft's
configuration, and the storage version. The keys and values are the same as in etcd."""

from __future__ import annotations

import json
from typing import Final, Protocol

from kvorum._common.gocompat.json import parse_json
from kvorum._common.types import Index, MemberID, Term
from kvorum._member.raft.types import ConfState

CONSISTENT_INDEX_KEY: Final = b"consistent_index"
"""The key of the last applied entry's index."""


class MetaBucketBackend(Protocol):
    def get(self, bucket: str, key: bytes) -> bytes | None: ...
    def put(self, bucket: str, key: bytes, value: bytes) -> None: ...
    def delete(self, bucket: str, key: bytes) -> None: ...


def read_consistent_index(backend: MetaBucketBackend) -> tuple[Index, Term]:
    """Return the index and term of the last entry whose result is in the backend, or 0 and 0 in a
    new one."""
    index = backend.get("meta", CONSISTENT_INDEX_KEY) or b""
    term = backend.get("meta", b"term") or b""
    # A missing value becomes 0.
    return Index(int.from_bytes(index, "big")), Term(int.from_bytes(term, "big"))


def write_consistent_index(backend: MetaBucketBackend, index: Index, term: Term) -> None:
    """Record the last applied entry. This must be called in the transaction that writes the entry's
    result."""
    assert index > 0, index
    assert index >= (previous := read_consistent_index(backend)[0]), (index, previous)
    backend.put("meta", CONSISTENT_INDEX_KEY, index.to_bytes(8, "big"))
    # As in etcd. A database without a term is considered older than 3.5
    # (`versions.storage_version`).
    if term > 0:
        backend.put("meta", b"term", term.to_bytes(8, "big"))


def write_conf_state(backend: MetaBucketBackend, state: ConfState) -> None:
    """Record Raft's configuration, as JSON with the field names of etcd's ConfState."""
    fields: dict[str, object] = {}
    for name in ("voters", "learners", "voters_outgoing", "learners_next"):
        ids = list(getattr(state, name))
        # Go omits empty lists.
        if ids:
            fields[name] = ids
    # etcd always writes this field, even if it is false.
    fields["auto_leave"] = state.auto_leave
    backend.put("meta", b"confState", json.dumps(fields, separators=(",", ":")).encode())


def read_conf_state(backend: MetaBucketBackend) -> ConfState:
    """Return Raft's configuration as of the last applied entry. etcd databases before 3.5 have
    none, so the result is an empty one.

    Raises:
        ValueError: the record is corrupt.
    """
    fields = parse_json(backend.get("meta", b"confState") or b"{}")
    if not isinstance(fields, dict):
        raise ValueError(f"not a valid configuration: {fields}")
    voters, learners = (
        tuple(map(MemberID, fields.get(name) or ())) for name in ("voters", "learners")
    )
    return ConfState(voters, learners)


def read_storage_version(backend: MetaBucketBackend) -> str:
    """Return the storage version, or an empty string for a new database or one of etcd before
    3.6."""
    return (backend.get("meta", b"storageVersion") or b"").decode()


def write_storage_version(backend: MetaBucketBackend, version: str) -> None:
    backend.put("meta", b"storageVersion", version.encode())


def delete_storage_version(backend: MetaBucketBackend) -> None:
    """Delete the storage version, for a downgrade: releases before 3.6 do not know it."""
    backend.delete("meta", b"storageVersion")
