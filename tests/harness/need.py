"""What a test needs from the machine: missing is a skip here, and a failure in CI."""

from __future__ import annotations

import os

import pytest

__tracebackhide__ = True  # so that a skip is reported with the line of its test


def is_in_ci() -> bool:
    return os.environ.get("CI", "").lower() in {"1", "true", "yes"}


def require_prerequisite(present: bool, reason: str) -> None:
    """Go on only if ``present``. CI must run everything, so there a gap is a failure."""
    if present:
        return
    if is_in_ci():
        pytest.fail(f"CI must not skip this: {reason}", pytrace=False)
    pytest.skip(reason)


def skip_unless(possible: bool, reason: str) -> None:
    """Go on only if the machine permits it (mounting, say). A skip everywhere, CI included."""
    if not possible:
        pytest.skip(reason)
