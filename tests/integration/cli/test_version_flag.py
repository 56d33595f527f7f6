"""All three commands show Kvorum's release with ``--version``."""

from __future__ import annotations

import subprocess

import pytest

from harness.member_process import KVORUM_BINARY
from kvorum.version import VERSION

pytestmark = pytest.mark.realtime


@pytest.mark.parametrize("program", ["kvorum", "kvorumctl", "kvorumutl"])
def test_version_flag_shows_the_release(program: str) -> None:
    output = subprocess.check_output([KVORUM_BINARY.with_name(program), "--version"], text=True)
    assert f"kvorum version: {VERSION}" in output.lower().splitlines()
