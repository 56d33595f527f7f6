"""The index entry of a key: its newest revision, and links to the older ones.

An entry is a bytes object with the same layout in memory and in the index file. Only this module
knows the layout:

===========  =========  =======================================================================
bytes        field      meaning
===========  =========  =======================================================================
0 to 16      revision   of the last put or delete
17           kind       0 for a put, ``l`` for a put with a lease, ``t`` for a delete
18 to 25     u64        create revision of the current generation, big-endian
26 to 33     u64        version: the number of puts in the current generation
34 to 41     u64        depth: how many revisions the key had before this one
42 + 18 n    skip link  an older revision: the last one whose depth is a multiple of 8 ** (n + 1)
===========  =========  =======================================================================

For a key that was put once, without a lease, the entry consists only of the 17 bytes of the
revision. Most keys are like this. The revision comes first, so ``entry < rev_lower_bound(n)``
compares whole entries.

Each later revision has a row in the table ``older``, which contains the previous entry of the key.
The history of a key is therefore a linked list that starts at its end, and writing a key does not
change anything old. The skip links speed up searches: any of a million revisions is found in at
most 56 steps.

For a deleted key, the create revision and the version have no meaning. The next put starts a new
generation.
"""

from __future__ import annotations

from collections.abc import Callable
from struct import Struct
from typing import Any, Final, TypeAlias, cast

from kvorum._common.types import RevKey
from kvorum._member.mvcc.revision import REV_KEY_LEN, TOMBSTONE_MARK, read_uint64

KeyIndex: TypeAlias = bytes
PreviousEntryLookup = Callable[[RevKey], KeyIndex | None]
"""Returns the row of a revision in the table ``older``. For a delete, it is empty if nothing is
known about the time before."""

KIND_PUT: Final = b"\0"
KIND_LEASED: Final = b"l"
_LEASED_BYTE: Final = KIND_LEASED[0]
_TOMBSTONE_BYTE: Final = TOMBSTONE_MARK[0]
HEADER_BYTES: Final = 42
"""The offset of the first skip link."""
SKIP_LINK_BYTES: Final = REV_KEY_LEN + 1
SKIP_FACTOR: Final = 8

_header_struct: Final = Struct(">17scQQQ")
_pack_header: Final = cast(Callable[[bytes, bytes, int, int, int], bytes], _header_struct.pack)
_unpack_header: Final = cast(Callable[[bytes], tuple[Any, ...]], _header_struct.unpack_from)
assert _header_struct.size == HEADER_BYTES
_pack_counters: Final = cast(Callable[[int, int, int], bytes], Struct(">QQQ").pack)
_TOMBSTONE_COUNTERS: Final = [_pack_counters(0, 0, depth) for depth in range(256)]
_CREATE_REV_OFFSET: Final = REV_KEY_LEN + 1
_DEPTH_OFFSET: Final = HEADER_BYTES - 8


def new_entry(rev: RevKey, kind: bytes, create_rev: int, version: int) -> KeyIndex:
    """Return the entry of a key without any known older revisions.

    `kind` is `KIND_PUT`, `KIND_LEASED`, or the mark of a tombstone.
    """
    return _pack_header(rev[:REV_KEY_LEN], kind, create_rev, version, 0)


def entry_after_put(
    previous: KeyIndex, rev: RevKey, main: int, kind: bytes
) -> tuple[KeyIndex, int, int]:
    """Return the entry of a key after a put at `rev`, and the put's create revision and version.

    `main` is the main revision of `rev`.
    """
    assert previous[:REV_KEY_LEN] < rev, (
        f"{rev.hex()} is not after {previous[:SKIP_LINK_BYTES].hex()}"
    )
    if len(previous) == REV_KEY_LEN:
        create_rev = int.from_bytes(previous[:8], "big")
        return _pack_header(rev, kind, create_rev, 2, 1), create_rev, 2
    fields = _unpack_header(previous)
    create_rev = fields[2]
    version: int = fields[3] + 1
    depth: int = fields[4]
    if previous[REV_KEY_LEN] == _TOMBSTONE_BYTE:
        create_rev, version = main, 1
    entry = _pack_header(rev, kind, create_rev, version, depth + 1)
    if len(previous) > HEADER_BYTES or depth % SKIP_FACTOR == 0:
        entry += _build_skip_links(previous, depth)
    return entry, create_rev, version


def entry_after_delete(previous: KeyIndex, tombstone: RevKey) -> KeyIndex:
    """Return the entry of a key after a delete at `tombstone`."""
    assert previous < tombstone, (
        f"{tombstone.hex()} is not after {previous[:SKIP_LINK_BYTES].hex()}"
    )
    # A tombstone has the same bytes as the start of an entry: the revision, and the mark as the
    # kind.
    return tombstone + _encode_tombstone_suffix(previous)


def _encode_tombstone_suffix(previous: KeyIndex) -> bytes:
    """Return what follows the tombstone in the entry of a key after a delete."""
    if len(previous) == REV_KEY_LEN:
        return _TOMBSTONE_COUNTERS[1]
    depth = read_uint64(previous, _DEPTH_OFFSET)
    is_cached = depth + 1 < len(_TOMBSTONE_COUNTERS)
    suffix = _TOMBSTONE_COUNTERS[depth + 1] if is_cached else _pack_counters(0, 0, depth + 1)
    if len(previous) > HEADER_BYTES or depth % SKIP_FACTOR == 0:
        suffix += _build_skip_links(previous, depth)
    return suffix


def _build_skip_links(entry: KeyIndex, depth: int) -> bytes:
    """Return the skip links of the revision after `entry`, which is at `depth`."""
    if not depth or depth % SKIP_FACTOR:
        return entry[HEADER_BYTES:]
    levels = 0
    while depth % SKIP_FACTOR == 0:
        depth //= SKIP_FACTOR
        levels += 1
    link = entry[:REV_KEY_LEN] + (
        TOMBSTONE_MARK if entry[REV_KEY_LEN] == _TOMBSTONE_BYTE else KIND_PUT
    )
    return link * levels + entry[HEADER_BYTES + SKIP_LINK_BYTES * levels :]


def with_create_rev_and_version(entry: KeyIndex, create_rev: int, version: int) -> KeyIndex:
    """Return the entry with a different create revision and version."""
    if len(entry) == REV_KEY_LEN:
        return new_entry(cast(RevKey, entry), KIND_PUT, create_rev, version)
    depth: int = _unpack_header(entry)[4]
    header = _pack_header(
        entry[:REV_KEY_LEN], entry[REV_KEY_LEN:SKIP_LINK_BYTES], create_rev, version, depth
    )
    return header + entry[HEADER_BYTES:]


def entry_create_rev(entry: KeyIndex) -> int:
    """Return the create revision of a live key."""
    return read_uint64(entry, 0 if len(entry) == REV_KEY_LEN else _CREATE_REV_OFFSET)


def entry_version(entry: KeyIndex) -> int:
    """Return the version of a live key."""
    return 1 if len(entry) == REV_KEY_LEN else read_uint64(entry, _DEPTH_OFFSET - 8)


def entry_numbers(entry: KeyIndex) -> tuple[int, int, int]:
    """Return the create revision, the mod revision and the version of a live key."""
    mod_rev = read_uint64(entry, 0)
    if len(entry) == REV_KEY_LEN:
        return mod_rev, mod_rev, 1
    return entry_create_rev(entry), mod_rev, entry_version(entry)


def is_deleted_entry(entry: KeyIndex) -> bool:
    """Whether the key is deleted."""
    return len(entry) > REV_KEY_LEN and entry[REV_KEY_LEN] == _TOMBSTONE_BYTE


def has_lease(entry: KeyIndex) -> bool:
    """Whether the last put attached the key to a lease."""
    return len(entry) > REV_KEY_LEN and entry[REV_KEY_LEN] == _LEASED_BYTE


def entry_revision(entry: KeyIndex) -> RevKey:
    """Return the revision in an entry as it is stored, including the mark if it is a tombstone."""
    if len(entry) == REV_KEY_LEN:
        return cast(RevKey, entry)
    return cast(
        RevKey, entry[: SKIP_LINK_BYTES if entry[REV_KEY_LEN] == _TOMBSTONE_BYTE else REV_KEY_LEN]
    )


def live_revisions(entries: list[KeyIndex]) -> list[RevKey]:
    """Return the revisions of the keys that are not deleted."""
    # Most keys were put only once, and their entries are already the result. No entry is shorter.
    if len(b"".join(entries)) == len(entries) * REV_KEY_LEN:
        return cast(list[RevKey], entries)
    return [
        cast(RevKey, entry[:REV_KEY_LEN])
        for entry in entries
        if len(entry) == REV_KEY_LEN or entry[REV_KEY_LEN] != _TOMBSTONE_BYTE
    ]


def live_entries(entries: list[KeyIndex]) -> list[KeyIndex]:
    """Return the entries of the keys that are not deleted."""
    return [entry for entry in entries if not is_deleted_entry(entry)]


def entry_as_of(
    entry: KeyIndex, bound: bytes, find_previous: PreviousEntryLookup
) -> KeyIndex | None:
    """Return the entry that a key had just before `bound`, which may be that of a delete.

    `entry` is the current entry of the key. Returns None if the key had not been written by then.
    """
    while entry >= bound:
        if len(entry) == REV_KEY_LEN:
            return None
        # The skip links are sorted, and the last one is the oldest. Continue from the oldest
        # revision that is still too new.
        offset = len(entry) - SKIP_LINK_BYTES
        while offset >= HEADER_BYTES and entry[offset : offset + SKIP_LINK_BYTES] < bound:
            offset -= SKIP_LINK_BYTES
        link = entry[offset : offset + SKIP_LINK_BYTES] if offset >= HEADER_BYTES else entry
        previous = find_previous(entry_revision(link))
        if not previous:
            return None
        assert previous < entry, (
            f"{previous[:SKIP_LINK_BYTES].hex()} is not before {entry[:SKIP_LINK_BYTES].hex()}"
        )
        entry = previous
    return entry
