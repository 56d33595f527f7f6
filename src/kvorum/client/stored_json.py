"""The one reader for stored JSON, which a person may have saved with any editor."""

from __future__ import annotations

import json
from codecs import BOM_UTF8
from typing import Any


def to_plain_utf8(raw: bytes) -> bytes:
    """Return JSON without its byte order mark. Raises ValueError if it is UTF-16 or UTF-32."""
    encoding = json.detect_encoding(raw)
    if not encoding.startswith("utf-8"):
        raise ValueError(f"the JSON looks like {encoding.upper()}: save it as UTF-8")
    return raw.removeprefix(BOM_UTF8)


def parse_json(raw: bytes) -> Any:
    """Return the objects in JSON. Raises ValueError if it is invalid, or is not UTF-8."""
    return json.loads(to_plain_utf8(raw))
