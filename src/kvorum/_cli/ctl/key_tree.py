"""``tree``, which shows keys as a tree, split at slashes.

It prints keys as they arrive, whereas rich would need the whole tree in memory.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator

from kvorum._cli.ctl.connection import Connection, encode_arg, require_args
from kvorum._cli.ctl.pagination import iter_range_pages
from kvorum._cli.framework.argparser import Invocation
from kvorum._common.stdio import escape_for_terminal

_DIRECTORY_STYLE = "\x1b[1;34m{}\x1b[0m"


def run_tree(invocation: Invocation) -> int:
    prefix = (
        encode_arg(require_args(invocation, 0, 1, "tree accepts at most one prefix")[0])
        if invocation.args
        else b""
    )
    pages = iter_range_pages(Connection(invocation), prefix, keys_only=True)
    keys = (escape_for_terminal(pair.key) for page in pages for pair in page.kvs)
    dir_style = _DIRECTORY_STYLE if sys.stdout.isatty() else "{}"
    for line in format_key_tree(keys, invocation["depth"], dir_style):
        sys.stdout.write(f"{line}\n")
    return 0


def format_key_tree(keys: Iterable[str], depth: int = 0, dir_style: str = "{}") -> Iterator[str]:
    """Yield one line for each part of the sorted keys. Below ``depth`` levels, only show the number
    of keys."""
    previous: list[str] = []
    hidden = 0
    for key in keys:
        parts = _split_key_path(key)
        if depth and len(parts) > depth and parts[:depth] == previous[:depth]:
            hidden += 1
            continue
        if hidden:
            yield _format_hidden_count(hidden, depth)
        common = _count_common_parts(previous, parts)
        visible = parts[:depth] if depth else parts
        for level in range(common, len(visible)):
            name = dir_style.format(visible[level]) if level < len(parts) - 1 else visible[level]
            yield "  " * level + name
        hidden = 1 if len(visible) < len(parts) else 0
        previous = parts
    if hidden:
        yield _format_hidden_count(hidden, depth)


def _split_key_path(key: str) -> list[str]:
    """Split ``/a/b/c`` into ``/a/``, ``b/`` and ``c``."""
    start = len(key) - len(key.lstrip("/"))
    parts = key[start:].split("/")
    parts[0] = key[:start] + parts[0]
    return [*(f"{part}/" for part in parts[:-1]), parts[-1]]


def _format_hidden_count(hidden: int, depth: int) -> str:
    return f"{'  ' * depth}({hidden:,} key{'s' if hidden > 1 else ''})"


def _count_common_parts(previous: list[str], parts: list[str]) -> int:
    """Return how many leading parts two keys have in common, not counting their last parts."""
    common = 0
    while common < min(len(previous), len(parts)) - 1 and previous[common] == parts[common]:
        common += 1
    return common
