"""Format the generated parts of Markdown pages."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path


def format_table(header: Sequence[str], rows: Iterable[Sequence[str]], numeric: int = 0) -> str:
    """Format a table whose last ``numeric`` columns are aligned to the right."""
    rule = ["---"] * (len(header) - numeric) + ["---:"] * numeric
    return "\n".join(f"| {' | '.join(row)} |" for row in (header, rule, *rows))


def fill_blocks(path: Path, blocks: Mapping[str, str]) -> str:
    """Return a page with new text between each ``<!-- begin NAME -->`` and its end marker."""
    page = path.read_text()
    for name, text in blocks.items():
        before, begin, rest = page.partition(f"<!-- begin {name} -->")
        _, end, after = rest.partition(f"<!-- end {name} -->")
        if not end:
            raise ValueError(f"{path.name} lacks the markers of the block {name!r}")
        page = "\n\n".join(filter(None, [before + begin, text, end + after]))
    return page
