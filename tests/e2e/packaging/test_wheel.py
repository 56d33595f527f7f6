"""Test that pip builds a compiled wheel in an isolated environment when KVORUM_COMPILE=1."""

from __future__ import annotations

import os
import subprocess
import sys
import zipfile
from pathlib import Path
from shutil import copy, copytree, which
from sysconfig import get_path

import pytest

from tests.harness.compiled_module_list import ROOT, replace_compiled_module_list
from tests.harness.prerequisites import require_prerequisite

MODULES_TO_COMPILE = {"common": "fair_queue key_ranges"}
"""This test compiles only a few modules, because compiling all of them takes minutes. The rest are
covered by `make setup`, which uses the same mypy version and also has no access to third-party
libraries."""


@pytest.mark.timeout(600)
def test_wheel_contains_compiled_modules(tmp_path: Path) -> None:
    require_prerequisite(which("cc") is not None, "there is no C compiler")
    require_prerequisite(
        Path(get_path("include"), "Python.h").exists(), "the Python headers are missing"
    )
    project = tmp_path / "project"
    package = project / "src" / "kvorum"
    for directory in (".", "common", "common/gocompat", "common/metrics"):
        (package / directory).mkdir(parents=True)
        for source in (ROOT / "src" / "kvorum" / directory).glob("*.py"):
            copy(source, package / directory)
    for name in ("pyproject.toml", "distributions.py", "README.md", "LICENSE"):
        copy(ROOT / "packages/kvorum-server" / name, project)
    (project / "setup.py").write_text(
        replace_compiled_module_list(
            (ROOT / "packages/kvorum-server" / "setup.py").read_text(), MODULES_TO_COMPILE
        )
    )
    environment = os.environ | {"KVORUM_COMPILE": "1", "KVORUM_NO_EXTENSIONS": ""}
    environment["PIP_COMPILE"] = "0"  # byte-compiling mypy would take longer than the build
    environment.pop("PYTHONPATH", None)
    result = subprocess.run(
        [sys.executable, "-m", "pip", "wheel", "--no-deps", f"--wheel-dir={tmp_path}", project],
        env=environment,
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    [wheel] = tmp_path.glob("*.whl")
    # This copy takes the place of installing the client wheel.
    copytree(package, tmp_path / "installed" / "kvorum")
    zipfile.ZipFile(wheel).extractall(tmp_path / "installed")
    script = (
        "from kvorum.common import fair_queue, key_ranges;"
        " print(fair_queue.__file__, key_ranges.__file__)"
    )
    environment["PYTHONPATH"] = str(tmp_path / "installed")
    output = subprocess.check_output([sys.executable, "-c", script], env=environment, text=True)
    assert [Path(path).suffix for path in output.split()] == [".so", ".so"]
