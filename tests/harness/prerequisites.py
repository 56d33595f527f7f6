"""Checks test prerequisites. A missing one skips the test locally, but fails it in CI."""

from __future__ import annotations

import os

import pytest

__tracebackhide__ = True  # report skips at the calling test's line


def is_in_ci() -> bool:
    return os.environ.get("CI", "").lower() in {"1", "true", "yes"}


def require_prerequisite(present: bool, reason: str) -> None:
    """Skip the test unless ``present``. In CI, which must run everything, fail instead."""
    if present:
        return
    if is_in_ci():
        pytest.fail(f"CI must not skip this: {reason}", pytrace=False)
    pytest.skip(reason)


def skip_unless(possible: bool, reason: str) -> None:
    """Skip the test, even in CI, if the machine forbids an operation such as mounting."""
    if not possible:
        pytest.skip(reason)
