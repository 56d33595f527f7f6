"""A Markdown extension for `make docs` that adjusts the links of ARCHITECTURE.md.

On GitHub, its links are relative to the root of the repository. The site includes the same file in
docs/internals/index.md.
"""

from __future__ import annotations

from typing import Final

from markdown import Extension, Markdown
from markdown.preprocessors import Preprocessor

PRIORITY: Final = 20
"""Runs after files are included (32) and code blocks are set aside (25)."""


class ArchitectureLinkExtension(Extension):
    def extendMarkdown(self, md: Markdown) -> None:
        md.preprocessors.register(_LinkRewriter(md), "architecture_links", PRIORITY)


class _LinkRewriter(Preprocessor):
    def run(self, lines: list[str]) -> list[str]:
        return [line.replace("](docs/", "](../") for line in lines]
