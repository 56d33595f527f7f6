"""The objects that the client returns: plain data that threads can share and pickle can store."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Generic, Literal, TypeAlias

# Python's own TypeVar supports defaults only since 3.13, and only type checkers use them.
if TYPE_CHECKING:
    from typing_extensions import TypeVar

    from kvorum._common.record_memory import Record
    from kvorum._wire.pb.mvccpb import KeyValue

    V = TypeVar("V", default=bytes)
    V_co = TypeVar("V_co", default=bytes, covariant=True)
else:
    from typing import TypeVar

    V = V_co = TypeVar("V")

StrOrBytes: TypeAlias = str | bytes
"""A key or a value. Text is encoded as UTF-8. Keys that are not valid UTF-8 are returned as text
with surrogate escapes, like Python's file names, so you can pass them back unchanged."""
PermissionType: TypeAlias = Literal["read", "write", "readwrite"]
"""What a permission allows."""


@dataclass(frozen=True, slots=True)
class Entry(Generic[V_co]):
    """A key and its value, as they were at one revision."""

    key: str
    """The key as text. It does not include the client's namespace."""
    raw: bytes
    """The value as stored, in bytes."""
    create_revision: int
    """The revision at which the key was created."""
    mod_revision: int
    """The revision of the last write."""
    version: int
    """How many times the key has been written since it was created. 0 means that the key does not
    exist, and this entry has the ``default`` that was passed to `get`."""
    lease: int
    """The ID of the lease that the key is attached to, or 0."""
    model: Any = field(default=bytes, repr=False, compare=False)
    """The type of the values, if the client is `typed`."""

    @property
    def value(self) -> V_co:
        """The value: bytes, or an object if the client is `typed`. Raises InvalidValue if the
        stored value does not match the client's type."""
        if self.model is bytes:
            return self.raw  # type: ignore[return-value]
        from kvorum.client.serialization import deserialize

        return deserialize(self.key, self.raw, self.model)  # type: ignore[no-any-return]

    @property
    def text(self) -> str:
        """The value as text. Raises UnicodeDecodeError if it is not valid UTF-8."""
        return self.raw.decode()

    def json(self) -> Any:
        """Parse the value as JSON. Raises ValueError if it is not valid JSON in UTF-8. A byte
        order mark is ignored."""
        from kvorum.client.stored_json import parse_json

        return parse_json(self.raw)


class _UnfrozenEntry(Generic[V_co]):
    """Has the layout of `Entry`, so that an instance can become one."""

    __slots__ = ("create_revision", "key", "lease", "mod_revision", "model", "raw", "version")


def decode_entries(pairs: Iterable[KeyValue], prefix_length: int, model: Any) -> list[Entry[Any]]:
    """Return the entries for a server's keys, without the first bytes of each key. The constructor
    of a frozen class would take most of the time of a large read."""
    entries = []
    for pair in pairs:
        entry: Any = _UnfrozenEntry()
        entry.key = pair.key[prefix_length:].decode("utf-8", "surrogateescape")
        entry.raw = pair.value
        entry.create_revision = pair.create_revision
        entry.mod_revision = pair.mod_revision
        entry.version = pair.version
        entry.lease = pair.lease
        entry.model = model
        entry.__class__ = Entry
        entries.append(entry)
    return entries


def decode_record(key: str, record: Record, model: Any) -> Entry[Any] | None:
    """Like `decode_entries`, for a record from shared memory."""
    if not record.version:
        return None
    entry: Any = _UnfrozenEntry()
    entry.key = key
    entry.raw = record.value
    entry.create_revision = record.create_revision
    entry.mod_revision = record.mod_revision
    entry.version = record.version
    entry.lease = record.lease
    entry.model = model
    entry.__class__ = Entry
    return entry  # type: ignore[no-any-return]


@dataclass(frozen=True, slots=True)
class WatchEvent(Generic[V_co]):
    """A change of one key."""

    key: str
    """The key as text. It does not include the client's namespace."""
    revision: int
    """The revision at which the key was written or deleted."""
    entry: Entry[V_co] | None
    """The new entry, or None if the key was deleted."""
    previous: Entry[V_co] | None
    """The entry before the change, if the watch has ``previous=True`` and the server still has that
    revision. Otherwise None."""


@dataclass(frozen=True, slots=True)
class CommitResult(Generic[V_co]):
    """The result of a transaction. It is true if all conditions were true."""

    succeeded: bool
    """Whether all conditions were true."""
    revision: int
    """The revision of the store after the transaction."""
    found: dict[str, Entry[V_co]]
    """The entries that the `Get` operations returned, by key. Each `Get` sees the effect of the
    operations before it."""
    deleted: int
    """How many keys were deleted."""
    counts: tuple[int, ...] = field(default=(), repr=False)
    """For each `Get`, how many keys its range has."""

    def __bool__(self) -> bool:
        return self.succeeded


@dataclass(frozen=True, slots=True)
class Permission:
    """A permission of a role for a range of keys."""

    access: PermissionType
    """What the role may do with the keys."""
    start: str
    """The first key of the range."""
    end: str | None
    """The end of the range, which is not included. None means that there is no upper limit. For a
    single key, this is the key followed by a zero byte."""


@dataclass(frozen=True, slots=True)
class Member:
    """A member of the cluster."""

    id: int
    """The member's ID."""
    name: str
    """The member's name. Empty until the member has started for the first time."""
    peer_urls: list[str]
    """The URLs at which other members connect to it."""
    client_urls: list[str]
    """The URLs at which clients connect to it."""
    learner: bool
    """Whether it is a learner, which receives all data but cannot vote."""


@dataclass(frozen=True, slots=True)
class MemberStatus:
    """The status of a member, as the member itself reports it."""

    endpoint: str
    """The URL at which the client reached the member."""
    member: int
    """The member's ID."""
    leader: int
    """The leader's ID, or 0 if the member knows of no leader."""
    version: str
    """The version of etcd that the member implements."""
    revision: int
    """The revision of the member's store."""
    size: int
    """The size of the member's database on disk, in bytes."""
    alarms: list[str]
    """Active alarms, such as NOSPACE and CORRUPT, and other problems that the member reports."""
    quota: int = 0
    """The size at which the member refuses writes, in bytes. It is 0 with etcd 3.5, which does not
    report it, and negative if there is no limit."""
