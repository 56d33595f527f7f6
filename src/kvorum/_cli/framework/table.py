"""Draws the tables of ``--write-out=table``."""

from __future__ import annotations

from collections.abc import Iterable, Sequence


def format_table(headers: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a table with a frame. Headings are centered and in capitals, and cells are aligned to
    the right."""
    lines = [line for row in rows for line in _split_multiline_row(row)]
    titles = [name.replace("_", " ").upper() for name in headers]
    widths = [
        max(map(_measure_display_width, column)) for column in zip(titles, *lines, strict=True)
    ]
    bars = ["─" * (width + 2) for width in widths]
    text = [f"┌{'┬'.join(bars)}┐", _format_row(map(_align_center, titles, widths))]
    if lines:
        text.append(f"├{'┼'.join(bars)}┤")
        text += [_format_row(map(_align_right, line, widths)) for line in lines]
    text.append(f"└{'┴'.join(bars)}┘")
    return "\n".join(text) + "\n"


def _split_multiline_row(row: Sequence[str]) -> list[tuple[str, ...]]:
    """Return the lines of one row. There are several if a cell has several."""
    cells = [[line.strip() for line in cell.split("\n")] for cell in row]
    height = max(map(len, cells))
    return list(zip(*(cell + [""] * (height - len(cell)) for cell in cells), strict=True))


def _format_row(cells: Iterable[str]) -> str:
    return f"│ {' │ '.join(cells)} │"


def _align_center(text: str, width: int) -> str:
    left = (width - _measure_display_width(text)) // 2
    return " " * left + text + " " * (width - _measure_display_width(text) - left)


def _align_right(text: str, width: int) -> str:
    return " " * (width - _measure_display_width(text)) + text


def _measure_display_width(text: str) -> int:
    """Return how many columns a text takes in a terminal: Chinese characters take two, combining
    accents none."""
    if text.isascii():
        return len(text)
    from unicodedata import combining, east_asian_width

    return sum(
        0 if combining(char) else 2 if east_asian_width(char) in "WF" else 1 for char in text
    )
