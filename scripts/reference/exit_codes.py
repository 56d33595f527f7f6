"""The exit codes of the programs, from the docstrings of their ``EXIT_`` constants."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from scripts.reference.common import SOURCE_DIR, format_table, to_markdown

PROGRAMS: Final = {
    "_common": "kvorum",
    "_cli/framework": "kvorumctl and kvorumutl",
    "_cli/ctl/doctor": "kvorumctl doctor",
}
"""The heading for each package that defines exit codes."""
CONSTANT_PATTERN: Final = re.compile(r'\nEXIT_\w+: Final = (\d+)\n"""(.*?)"""', re.DOTALL)


def render() -> Iterator[str]:
    for package, program in PROGRAMS.items():
        yield f"## {program}"
        codes = sorted(_read_codes(SOURCE_DIR / package))
        yield format_table(("exit code", "meaning"), ((str(code), text) for code, text in codes))


def _read_codes(package: Path) -> Iterator[tuple[int, str]]:
    for path in package.glob("*.py"):
        for code, text in CONSTANT_PATTERN.findall(path.read_text()):
            yield int(code), to_markdown(text)
