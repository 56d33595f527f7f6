"""The keys of Django's cache.

- ``entries/SCOPE/HASH``: an entry. SCOPE is a hash of the ``KEY_PREFIX``. Keys are hashed because
  they can have any length, and often contain secrets such as session IDs.
- ``entries`` and ``entries-receipt``: the fence and the receipt of `once`. They are next to the
  entries, so that only the history of those is searched after a lost response.
- ``sizes/SCOPE/HASH``: the class and weight of an entry in the sample of `cache_space`.
- ``parts/…`` and ``uploads/…``: see `large_values`.
- ``generation``: see `cache_generation`.
- ``format``: see `kvorum.client.format_marker`.
"""

from __future__ import annotations

from hashlib import blake2b
from itertools import pairwise
from typing import Final

from kvorum._toolkit.large_values import get_parts_prefix
from kvorum.client import Delete, Key

ENTRIES: Final = "entries/"
FENCE: Final = "entries"
SIZES: Final = "sizes/"
GENERATION: Final = Key("generation")
STORED_CACHE: Final = "the cache"
"""How errors refer to all of the keys."""


def _hash(text: str, size: int) -> str:
    return blake2b(text.encode(errors="surrogatepass"), digest_size=size).hexdigest()


def make_scope(key_prefix: str) -> str:
    """Return what the keys of all entries with this ``KEY_PREFIX`` start with."""
    return f"{ENTRIES}{_hash(key_prefix, 6)}/"


def make_key(scope: str, name: str) -> str:
    return scope + _hash(name, 16)


def get_size_key(key: str) -> str:
    return key.replace("entries", "sizes", 1)


def get_entry_key(size_key: str) -> str:
    return size_key.replace("sizes", "entries", 1)


def get_end(prefix: str) -> str:
    """Return the end of the range of keys with a prefix that ends with a slash."""
    return prefix.removesuffix("/") + "0"


def split_scope(scope: str, count: int) -> list[tuple[str, str]]:
    """Return ranges that cover a scope, and have about the same number of entries."""
    inner = (f"{scope}{number * 16**8 // count:08x}" for number in range(1, count))
    return list(pairwise([scope, *inner, get_end(scope)]))


def delete_dependents(start: str, end: str) -> tuple[Delete, Delete]:
    """Return the operations that must accompany the deletion of a range of entries."""
    end = end.replace("\0", "$")  # after the last entry's parts, which continue its key with "#"
    sizes = Delete(start=get_size_key(start), end=get_size_key(end))
    return sizes, Delete(start=get_parts_prefix(start), end=get_parts_prefix(end))
