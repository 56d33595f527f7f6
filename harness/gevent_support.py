"""Support for running the client tests under gevent (``make test-gevent``)."""

from __future__ import annotations

import sys
from typing import Final

GEVENT_ACTIVE: Final = (
    "gevent.monkey" in sys.modules and sys.modules["gevent.monkey"].is_anything_patched()
)
GEVENT_PATCH_LINE: Final = "from gevent import monkey; monkey.patch_all()\n"
"""The first line of a program that uses gevent."""
