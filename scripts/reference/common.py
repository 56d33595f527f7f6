"""Paths and Markdown helpers for all reference pages."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).parents[2]
SOURCE_DIR: Final = ROOT / "src" / "kvorum"


def to_markdown(text: str) -> str:
    """Convert a help text or a docstring to one line of Markdown, with flags as code."""
    parts = " ".join(text.replace("``", "`").split()).split("`")
    parts[::2] = map(_convert_prose, parts[::2])
    return "`".join(parts)


def _convert_prose(text: str) -> str:
    escaped = re.sub(r"[*\[\]]", r"\\\g<0>", text).replace("<", "&lt;")
    return re.sub(r"--\w[\w=-]*", r"`\g<0>`", escaped)


def format_list(items: Iterable[str]) -> str:
    """Format a bulleted list. An item's further lines are indented, so it can contain a list."""
    return "\n".join("- " + item.replace("\n", "\n    ") for item in items)


def format_table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    return "\n".join(map(_format_row, [header, ["---"] * len(header), *rows]))


def _format_row(cells: Sequence[str]) -> str:
    return "| " + " | ".join(cell.replace("|", r"\|") for cell in cells) + " |"
