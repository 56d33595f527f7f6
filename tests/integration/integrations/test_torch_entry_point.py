"""Tests for the torchrun integration that run without PyTorch.

The tests that need PyTorch are in torch_rendezvous_tests.py. Run them with `make torch`.
"""

from __future__ import annotations

import subprocess
import sys
import tomllib

import pytest

from harness.user_project import ROOT


@pytest.mark.realtime
def test_entry_point_imports_no_extra_modules() -> None:
    """PyTorch calls the entry point in every job, while PyTorch itself is still being imported."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    module, name = project["entry-points"]["torchrun.handlers"]["kvorum"].split(":")
    script = (
        "import sys, kvorum; before = set(sys.modules);"
        f"from {module} import {name}; assert callable({name}());"
        "print(*sorted(set(sys.modules) - before))"
    )
    loaded = subprocess.check_output([sys.executable, "-c", script], text=True)
    assert loaded.split() == ["kvorum.integrations", module]
