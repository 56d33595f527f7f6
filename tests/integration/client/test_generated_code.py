"""Tests that the generated blocking client is in sync with the async client."""

from __future__ import annotations

import runpy

import pytest

from harness.user_project import ROOT

GENERATOR_PATH = ROOT / "scripts/gen_blocking_client.py"


@pytest.mark.realtime
def test_generated_blocking_client_is_up_to_date() -> None:
    """If this test fails, run `make generate` to regenerate the blocking client from the async
    client."""
    for path, text in runpy.run_path(str(GENERATOR_PATH))["generate_blocking_modules"]().items():
        assert path.read_text() == text, path
