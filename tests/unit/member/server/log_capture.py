"""A helper that the corruption tests use to read captured log output."""

from __future__ import annotations

import json

import pytest


def read_log_messages(capfd: pytest.CaptureFixture[str]) -> list[str]:
    """Return the messages logged since the last call."""
    return [json.loads(line)["msg"] for line in capfd.readouterr().err.splitlines()]
