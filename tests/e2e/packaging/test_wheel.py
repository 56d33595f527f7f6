"""The wheel that pip makes, in an environment of its own, if it is asked for a fast one."""

from __future__ import annotations

import os
import subprocess
import sys
import zipfile
from pathlib import Path
from shutil import copy, copytree, which
from sysconfig import get_path

import pytest

from tests.harness.hot import ROOT, with_hot
from tests.harness.need import need

HOT = {"common": "keyranges rounds"}
"""All would take minutes. `make setup` compiles them with the same version of mypy, which sees none
of the libraries there either."""


@pytest.mark.timeout(600)
def test_the_hot_modules_are_compiled_in_a_wheel(tmp_path: Path) -> None:
    need(which("cc") is not None, "there is no C compiler")
    need(Path(get_path("include"), "Python.h").exists(), "the headers of Python are not there")
    project = tmp_path / "project"
    package = project / "src" / "kvorum"
    for folder in (".", "common"):
        (package / folder).mkdir(parents=True)
        for source in (ROOT / "src" / "kvorum" / folder).glob("*.py"):
            copy(source, package / folder)
    for name in ("pyproject.toml", "distributions.py", "README.md", "LICENSE"):
        copy(ROOT / "server" / name, project)
    (project / "setup.py").write_text(with_hot((ROOT / "server" / "setup.py").read_text(), HOT))
    environment = os.environ | {"KVORUM_COMPILE": "1", "KVORUM_PLAIN": ""}
    environment["PIP_COMPILE"] = "0"  # bytecode for all of mypy would take longer than the build
    environment.pop("PYTHONPATH", None)
    made = subprocess.run(
        [sys.executable, "-m", "pip", "wheel", "--no-deps", f"--wheel-dir={tmp_path}", project],
        env=environment,
        capture_output=True,
        text=True,
        check=False,
    )
    assert made.returncode == 0, made.stderr
    [wheel] = tmp_path.glob("*.whl")
    copytree(package, tmp_path / "installed" / "kvorum")  # in the place of the client's wheel
    zipfile.ZipFile(wheel).extractall(tmp_path / "installed")
    program = (
        "from kvorum.common import keyranges, rounds; print(keyranges.__file__, rounds.__file__)"
    )
    environment["PYTHONPATH"] = str(tmp_path / "installed")
    used = subprocess.check_output([sys.executable, "-c", program], env=environment, text=True)
    assert [Path(place).suffix for place in used.split()] == [".so", ".so"]
