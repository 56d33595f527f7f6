"""The index entry of a key: its newest revision, and the way to the older ones.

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
42 + 18 n    milestone  an older revision: the last one whose depth is a multiple of 8 ** (n + 1)
===========  =========  =======================================================================

For a key that was put once, without a lease, the entry consists only of the 17 bytes of the
revision. Most keys are like this. The revision comes first, so ``found < before(n)`` compares whole
entries.

Each later revision has a row in the table ``older``, which contains the previous entry of the key.
The history of a key is therefore a linked list that starts at its end, and writing a key does not
change anything old. The milestones speed up searches: any of a million revisions is found in at
most 56 steps.

For a deleted key, the create revision and the version have no meaning. The next put starts a new
generation.
"""

from __future__ import annotations

from collections.abc import Callable
from struct import Struct
from typing import Any, Final, TypeAlias, cast

from kvorum.common.types import RevKey
from kvorum.member.mvcc.revision import REV_KEY_LEN, TOMBSTONE_MARK

KeyIndex: TypeAlias = bytes
FindOlder = Callable[[RevKey], KeyIndex | None]
"""Returns the row of a revision in the table ``older``. For a delete, it is empty if nothing is
known about the time before."""

PUT: Final = b"\0"
LEASED: Final = b"l"
_LEASED: Final = LEASED[0]
_DEAD: Final = TOMBSTONE_MARK[0]
HEAD: Final = 42
"""The offset of the first milestone."""
SLOT: Final = REV_KEY_LEN + 1
STEP: Final = 8

_layout: Final = Struct(">17scQQQ")
_pack: Final = cast(Callable[[bytes, bytes, int, int, int], bytes], _layout.pack)
_unpack: Final = cast(Callable[[bytes], tuple[Any, ...]], _layout.unpack_from)
assert _layout.size == HEAD
_pack_numbers: Final = cast(Callable[[int, int, int], bytes], Struct(">QQQ").pack)
_DEAD_NUMBERS: Final = [_pack_numbers(0, 0, depth) for depth in range(256)]
_DEPTH: Final = HEAD - 8


def founded(rev: RevKey, kind: bytes, created: int, version: int) -> KeyIndex:
    """Return the entry of a key without any known older revisions.

    `kind` is `PUT`, `LEASED`, or the mark of a tombstone.
    """
    return _pack(rev[:REV_KEY_LEN], kind, created, version, 0)


def after_put(found: KeyIndex, rev: RevKey, main: int, kind: bytes) -> tuple[KeyIndex, int, int]:
    """Return the entry of a key after a put at `rev`, and the put's create revision and version.

    `main` is the main revision of `rev`.
    """
    assert found[:REV_KEY_LEN] < rev, f"{rev.hex()} is not after {found[:SLOT].hex()}"
    if len(found) == REV_KEY_LEN:
        created = int.from_bytes(found[:8], "big")
        return _pack(rev, kind, created, 2, 1), created, 2
    fields = _unpack(found)
    created = fields[2]
    version: int = fields[3] + 1
    depth: int = fields[4]
    if found[REV_KEY_LEN] == _DEAD:
        created, version = main, 1
    entry = _pack(rev, kind, created, version, depth + 1)
    if len(found) > HEAD or depth % STEP == 0:
        entry += _milestones(found, depth)
    return entry, created, version


def after_delete(found: KeyIndex, tombstone: RevKey) -> KeyIndex:
    """Return the entry of a key after a delete at `tombstone`."""
    assert found < tombstone, f"{tombstone.hex()} is not after {found[:SLOT].hex()}"
    # A tombstone has the same bytes as the start of an entry: the revision, and the mark as the
    # kind.
    return tombstone + deleted_suffix(found)


def deleted_suffix(found: KeyIndex) -> bytes:
    """Return what follows the tombstone in the entry of a key after a delete."""
    if len(found) == REV_KEY_LEN:
        return _DEAD_NUMBERS[1]
    # Compiled, this is several times as fast as `_unpack`, and one request can delete 100,000 keys.
    depth = 0
    for at in range(_DEPTH, HEAD):
        depth = depth * 256 + found[at]
    is_known = depth + 1 < len(_DEAD_NUMBERS)
    suffix = _DEAD_NUMBERS[depth + 1] if is_known else _pack_numbers(0, 0, depth + 1)
    if len(found) > HEAD or depth % STEP == 0:
        suffix += _milestones(found, depth)
    return suffix


def _milestones(found: KeyIndex, depth: int) -> bytes:
    """Return the milestones of the revision after `found`, which is at `depth`."""
    if not depth or depth % STEP:
        return found[HEAD:]
    levels = 0
    while depth % STEP == 0:
        depth //= STEP
        levels += 1
    own = found[:REV_KEY_LEN] + (TOMBSTONE_MARK if found[REV_KEY_LEN] == _DEAD else PUT)
    return own * levels + found[HEAD + SLOT * levels :]


def renumbered(found: KeyIndex, created: int, version: int) -> KeyIndex:
    """Return the entry with a different create revision and version."""
    if len(found) == REV_KEY_LEN:
        return founded(cast(RevKey, found), PUT, created, version)
    depth: int = _unpack(found)[4]
    numbers = _pack(found[:REV_KEY_LEN], found[REV_KEY_LEN:SLOT], created, version, depth)
    return numbers + found[HEAD:]


def is_dead(found: KeyIndex) -> bool:
    """Whether the key is deleted."""
    return len(found) > REV_KEY_LEN and found[REV_KEY_LEN] == _DEAD


def is_leased(found: KeyIndex) -> bool:
    """Whether the last put attached the key to a lease."""
    return len(found) > REV_KEY_LEN and found[REV_KEY_LEN] == _LEASED


def revision(found: KeyIndex) -> RevKey:
    """Return the revision in an entry as it is stored, including the mark if it is a tombstone."""
    if len(found) == REV_KEY_LEN:
        return cast(RevKey, found)
    return cast(RevKey, found[: SLOT if found[REV_KEY_LEN] == _DEAD else REV_KEY_LEN])


def present(entries: list[KeyIndex]) -> list[RevKey]:
    """Return the revisions of the keys that are not deleted."""
    # Most keys were put only once, and their entries are already the result. No entry is shorter.
    if len(b"".join(entries)) == len(entries) * REV_KEY_LEN:
        return cast(list[RevKey], entries)
    return [
        cast(RevKey, found[:REV_KEY_LEN])
        for found in entries
        if len(found) == REV_KEY_LEN or found[REV_KEY_LEN] != _DEAD
    ]


def as_of(found: KeyIndex, bound: bytes, older: FindOlder) -> RevKey | None:
    """Return the revision that a key had once all revisions below `bound` were made.

    `found` is the current entry of the key. Returns None if the key did not exist then.
    """
    while found >= bound:
        if len(found) == REV_KEY_LEN:
            return None
        # The milestones are sorted, and the last one is the oldest. Continue from the oldest
        # revision that is still too new.
        at = len(found) - SLOT
        while at >= HEAD and found[at : at + SLOT] < bound:
            at -= SLOT
        step = found[at : at + SLOT] if at >= HEAD else found
        before_it = older(revision(step))
        if not before_it:
            return None
        assert before_it < found, f"{before_it[:SLOT].hex()} is not before {found[:SLOT].hex()}"
        found = before_it
    return None if is_dead(found) else revision(found)
