"""Tests for error messages about paths that contain braces."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import MagicMock

import pytest

from kvorum._cli.framework.errors import CommandError
from kvorum._cli.utl.defrag import run_defrag


def test_defrag_reports_missing_directory(tmp_path: Path) -> None:
    invocation = MagicMock()
    invocation.__getitem__.return_value = str(tmp_path / "{name}")
    with pytest.raises(CommandError, match=r"Failed to defragment .*/\{name\}\]"):
        run_defrag(invocation)
