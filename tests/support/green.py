"""For running the tests of the client under gevent, as ``make test-gevent`` does."""

from __future__ import annotations

import sys
from typing import Final

import pytest

GEVENT: Final = (
    "gevent.monkey" in sys.modules and sys.modules["gevent.monkey"].is_anything_patched()
)
PATCH: Final = "from gevent import monkey; monkey.patch_all()\n"
"""The first line of a program that uses gevent."""


def real_threads_only(why: str) -> pytest.MarkDecorator:
    """Return a mark that skips a test that cannot apply under gevent."""
    return pytest.mark.skipif(GEVENT, reason=f"under gevent, {why}")
