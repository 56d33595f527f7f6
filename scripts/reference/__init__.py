"""``make generate``: generate the lists in docs/reference from the code.

The introduction of each page is written by hand. Everything below `MARKER` is replaced. The pages
of the Python API have no marker: `docstrings` fills them in.
"""

from __future__ import annotations

from typing import Final

from scripts.reference import commands, docstrings, errors, exit_codes, flags, metrics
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
API_PAGES: Final = ("client.md", "async.md", "data.md", "recipes.md", "embed.md", "testing.md")
PAGES: Final = (*RENDERERS, *API_PAGES)


def render_page(name: str) -> str:
    page = (PAGES_DIR / name).read_text()
    if name in API_PAGES:
        return docstrings.fill_directives(page)
    introduction, _ = page.split(MARKER)
    return introduction + "\n\n".join([MARKER, *RENDERERS[name]()]) + "\n"
