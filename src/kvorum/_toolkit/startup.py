"""Lets an application start before its cluster does."""

from __future__ import annotations

import logging

from kvorum.client import OutcomeUnknown, Unavailable

OUTAGE_ERRORS = (Unavailable, OutcomeUnknown)
RETRY_SECONDS = 1
_NOT_READY_WAIT_SECONDS = 2.0  # enough to attach to a member that is already running


def get_startup_timeout(client: object) -> float | None:
    """Return how long to wait for an embedded cluster that is not ready. For other clients, return
    None: only their own timeout can tell a slow server from a missing one."""
    return None if getattr(client, "ready", True) else _NOT_READY_WAIT_SECONDS


def get_log_level(error: Exception) -> int:
    """Return the level for a failed attempt. An outage can end by itself, unlike other errors."""
    return logging.WARNING if isinstance(error, OUTAGE_ERRORS) else logging.ERROR
