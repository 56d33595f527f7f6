"""Reads sections of the documentation, for tests that run their commands or check their tables."""

from __future__ import annotations

import re

from harness.user_project import ROOT


def read_section(page: str, title: str) -> str:
    """Return a section with its subsections. ``page`` is relative to docs/."""
    text = (ROOT / "docs" / page).read_text()
    heading = re.search(rf"^(#+) {re.escape(title)}\n", text, re.MULTILINE)
    assert heading, f"{page} has no section {title!r}"
    return re.split(rf"(?m)^#{{1,{len(heading[1])}}} ", text[heading.end() :])[0]


def read_command_blocks(page: str, title: str) -> list[list[str]]:
    """Return the indented code blocks in a section, each as a list of commands."""
    blocks = re.findall(r"(?:^    .*\n)+", read_section(page, title), re.MULTILINE)
    assert blocks, title
    return [[line.strip() for line in block.replace("\\\n", " ").splitlines()] for block in blocks]


def read_first_column(page: str, title: str) -> list[str]:
    """Return the code that starts each table row in a section."""
    return re.findall(r"^\| `([^`]+)`", read_section(page, title), re.MULTILINE)
