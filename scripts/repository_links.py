"""A Markdown extension for `make docs`, so that the same pages work in a clone and on the site.

In a clone, pages can link to any file of the repository. The site has only the pages.
"""

from __future__ import annotations

import re
from typing import Final

from markdown import Extension, Markdown
from markdown.preprocessors import Preprocessor

PRIORITY: Final = 20
"""Runs after files are included (32) and code blocks are set aside (25)."""
SOURCE_LINK: Final = re.compile(r"^Source: \[[^]]+\]\(\.\./\.\./[^)]+\)\n(\n(>.*\n)+)?", re.M)
"""Follows each include, and with a quoted docstring each API reference. The site shows their
content instead."""
FILE_LINK: Final = re.compile(r"\[([^]]+)\]\(\.\./\.\./[^)]+\)")


class RepositoryLinkExtension(Extension):
    def extendMarkdown(self, md: Markdown) -> None:
        md.preprocessors.register(_LinkRewriter(md), "repository_links", PRIORITY)


class _LinkRewriter(Preprocessor):
    def run(self, lines: list[str]) -> list[str]:
        text = SOURCE_LINK.sub("", "\n".join(lines))
        return [FILE_LINK.sub(r"\1", line) for line in text.split("\n")]
