"""Checks test prerequisites. If one is missing, the test is skipped on a developer's machine but
fails in CI."""

from __future__ import annotations

import os

import pytest

__tracebackhide__ = True  # report skips at the calling test's line


def is_in_ci() -> bool:
    return os.environ.get("CI", "").lower() in {"1", "true", "yes"}


def require_prerequisite(present: bool, reason: str) -> None:
    """Skip the test if ``present`` is false. In CI, fail the test instead, because nobody would
    notice the skip."""
    if present:
        return
    if is_in_ci():
        pytest.fail(f"CI must not skip this: {reason}", pytrace=False)
    pytest.skip(reason)


def skip_unless(possible: bool, reason: str) -> None:
    """Skip the test if ``possible`` is false, even in CI. Use this for operations that some
    machines do not permit, such as mounting a file system."""
    if not possible:
        pytest.skip(reason)
