"""Thresholds that members also need outside of a diagnosis. This module has no imports,
so that members can load it quickly."""

from __future__ import annotations

from typing import Final

SLOW_FSYNC_SECONDS: Final = 0.1
"""Log syncs that take at least this long, in seconds, count as slow. Typical cloud disks take 5 to
20 ms."""
