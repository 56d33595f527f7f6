"""``make generate``: generate the lists in docs/reference from the code.

The introduction of each page is written by hand. Everything below `MARKER` is replaced.
"""

from __future__ import annotations

from typing import Final

from scripts.reference import commands, errors, exit_codes, flags, metrics
from scripts.reference.common import ROOT

PAGES_DIR: Final = ROOT / "docs" / "reference"
MARKER: Final = "<!-- `make generate` generates the rest of this page from the code. -->"
RENDERERS: Final = {
    "flags.md": flags.render,
    "commands.md": commands.render,
    "metrics.md": metrics.render,
    "errors.md": errors.render,
    "exit-codes.md": exit_codes.render,
}
"""Each function yields the Markdown blocks of its page."""


def render_page(name: str) -> str:
    introduction, _ = (PAGES_DIR / name).read_text().split(MARKER)
    return introduction + "\n\n".join([MARKER, *RENDERERS[name]()]) + "\n"
