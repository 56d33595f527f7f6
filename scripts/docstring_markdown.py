"""A Griffe extension for `make docs` that converts ``::`` code blocks in docstrings to Markdown."""

from __future__ import annotations

import re
from textwrap import dedent
from typing import Any, Final

from griffe import Extension, Object

LITERAL_BLOCK_PATTERN: Final = re.compile(r"(?:^:|(?<=:)):\n\n((?: {4}.*\n?|\n)+)", re.MULTILINE)


class MarkdownCodeBlockExtension(Extension):  # type: ignore[misc]
    def on_object(self, *, obj: Object, **_: Any) -> None:
        if obj.docstring is not None:
            obj.docstring.value = LITERAL_BLOCK_PATTERN.sub(
                _to_fenced_code_block, obj.docstring.value
            )


def _to_fenced_code_block(match: re.Match[str]) -> str:
    return f"\n\n```python\n{dedent(match[1]).strip()}\n```\n\n"
