"""JSON that is compatible with other programs."""

from __future__ import annotations

import json
from typing import Any, Final

# Go's encoder escapes these, so that the JSON can be included in HTML.
_GO_ESCAPES: Final = str.maketrans(
    {"<": "\\u003c", ">": "\\u003e", "&": "\\u0026", "\u2028": "\\u2028", "\u2029": "\\u2029"}
)


def encode_go_json(value: object) -> str:
    """Return compact JSON with exactly the same bytes as from Go's encoder.

    This is required because etcd and Kvorum members must store identical data. It supports strings,
    lists and objects.
    """
    return json.dumps(value, ensure_ascii=False, separators=(",", ":")).translate(_GO_ESCAPES)


def parse_json(text: bytes | str) -> Any:
    """Like `json.loads`, but always raise ValueError if the text is invalid.

    `json.loads` can also raise RecursionError, for which a few KB of nested brackets are
    sufficient.
    """
    try:
        return json.loads(text)
    except RecursionError as error:
        raise ValueError("the JSON is nested too deeply") from error


def parse_string_list(value: object) -> tuple[str, ...]:
    """Return a list of strings from parsed JSON. null means an empty list.

    Raises ValueError for anything else.
    """
    if value is None:
        return ()
    if not isinstance(value, list) or not all(isinstance(item, str) for item in value):
        raise ValueError(f"expected a list of strings, got {str(value)[:200]}")
    return tuple(value)
