"""What a list of tasks or jobs consists of, and how its keys are divided into pages."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, Literal, NamedTuple, TypeAlias

from kvorum._toolkit.keys import Folder
from kvorum._toolkit.listing.reads import Read, Reading
from kvorum.client import Entry
from kvorum.client.namespace import key_to_bytes
from kvorum.client.validation import check_int

PAGE_ITEMS: Final = 50
MAX_PAGE_ITEMS: Final = 1000
MAX_PAGE_BYTES: Final = 8 << 20
"""A server only returns whole values, so a page of large ones ends early to stay quick."""
MAX_TEXT_CHARS: Final = 2000
_SEARCH_KEYS: Final = 1000
"""Per request, among the keys of other queues."""
_MAX_SEARCHES: Final = 10
"""Per page, which then ends early."""
ASIDE: Final = "aside"
WAITING: Final = "waiting"
"""The first and the last `Section` of each list."""

State: TypeAlias = Literal["waiting", "delayed", "prefetched", "running", "taken", "set aside"]


@dataclass(frozen=True)
class QueueItem:
    """A task of Celery or a job of a `Queue`, as it was when it was listed."""

    id: str
    name: str
    """The name of the task. It is empty for a job, and for a message that is not a task."""
    state: State
    """``waiting``, ``delayed``, ``prefetched``, ``running`` or ``set aside``. A task is ``taken``
    if its worker does not report what it runs."""
    age: float | None
    """The seconds since the task was sent, or the job was added or last failed. None if unknown."""
    attempts: int | None
    """Including one that is running. None for a job that was set aside."""
    arguments: str | None
    """The first 2,000 characters of the task's arguments or of the job, if they were requested."""
    key: str
    """The key that represents it in this state."""
    revision: int
    """When that key was created."""


@dataclass(frozen=True)
class QueuePage:
    """A part of a queue's list."""

    items: list[QueueItem]
    """There can be fewer than requested, even if another page follows."""
    next: str | None
    """Pass this as ``start`` to get the next page. None on the last page."""


class Section(NamedTuple):
    """A part of the list. The keys of its folders are merged in the order of their leaves."""

    name: str
    folders: Sequence[Folder]
    sample: str
    """A valid last segment of a key, to test whether a directory can have any of these keys."""


class Row(NamedTuple):
    stored: Entry
    cursor: str
    """Where a page that begins with this row starts."""


def format_cursor(section: str, leaf: str) -> str:
    from urllib.parse import quote  # every program with a recipe loads this module

    return f"{section}:{quote(leaf, errors='surrogateescape')}"


def shorten(text: str) -> str:
    """Return a bounded text that can be encoded, which JSON's lone surrogates cannot."""
    text = text[: MAX_TEXT_CHARS + 1].encode(errors="backslashreplace").decode()
    return text if len(text) <= MAX_TEXT_CHARS else f"{text[: MAX_TEXT_CHARS - 3]}..."


def to_text(raw: bytes) -> str:
    return shorten(raw[: 4 * MAX_TEXT_CHARS + 4].decode(errors="backslashreplace"))


def read_rows(
    sections: Sequence[Section], start: str | None, limit: int
) -> Reading[tuple[list[Row], str | None]]:
    """Return the keys of a page, and where the next one starts. Raises ValueError."""
    check_int("limit", limit, 1, maximum=MAX_PAGE_ITEMS)
    first, leaf = _parse_cursor(sections, start)
    rows: list[Row] = []
    searches = 0
    for section in sections[first:]:
        size = limit + 1
        while (rest := (yield from _read_more(section, leaf, size, rows))) is not None:
            leaf, size, searches = rest, _SEARCH_KEYS, searches + 1
            if len(rows) > limit:
                break
            if searches > _MAX_SEARCHES:
                return rows, format_cursor(section.name, leaf)
        if len(rows) > limit:
            return rows[:limit], rows[limit].cursor
        leaf = ""
    return rows, None


def _parse_cursor(sections: Sequence[Section], cursor: str | None) -> tuple[int, str]:
    from urllib.parse import unquote

    if not cursor:
        return 0, ""
    names = [section.name for section in sections]
    name, colon, leaf = str(cursor).partition(":")
    if not colon or name not in names:
        raise ValueError(f"{cursor!r} is not the start of a page: use what the previous page names")
    return names.index(name), unquote(leaf, errors="surrogateescape")


def _read_more(section: Section, start: str, size: int, rows: list[Row]) -> Reading[str | None]:
    """Add the section's keys among the next ``size`` to ``rows``. Return the leaf to continue at,
    or None at the end."""
    found = yield [Read(one.prefix + start, one.end, size) for one in section.folders]
    leaves = [
        (folder.get_leaf(key), folder)
        for folder in section.folders
        for key in found
        if key.startswith(folder.prefix)
    ]
    leaves = sorted(leaves, key=lambda one: key_to_bytes(one[0]))[:size]
    for leaf, folder in leaves:
        if folder.owns(key := folder.prefix + leaf):
            rows.append(Row(found[key], format_cursor(section.name, leaf)))
    if len(leaves) < size:
        return None
    leaf, folder = leaves[-1]
    directory = leaf.rpartition("/")[0]
    is_foreign = directory and not folder.owns(f"{folder.prefix}{directory}/{section.sample}")
    return f"{directory}0" if is_foreign else f"{leaf}\0"
