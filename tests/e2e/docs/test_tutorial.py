"""Follow docs/start/tutorial.md step by step in an empty directory, using only the packages that
the tutorial tells the reader to install."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from tests.harness.doc_example_runner import DocExampleRunner, make_free_port_env
from tests.harness.user_project import ROOT


def test_tutorial_works_in_clean_environment(tmp_path: Path) -> None:
    wheels = tmp_path / "wheels"  # Kvorum's packages are installed from here, not from PyPI.
    build = f"from setuptools.build_meta import build_sdist; build_sdist({str(wheels)!r})"
    for project in (ROOT, ROOT / "packages/kvorum-server"):
        subprocess.run([sys.executable, "-c", build], cwd=project, check=True)
    options = ("--quiet", "--no-deps", "--no-build-isolation", f"--wheel-dir={wheels}")
    subprocess.run(
        [sys.executable, "-m", "pip", "wheel", *options, *wheels.glob("*.tar.gz")],
        env=os.environ | {"KVORUM_COMPILE": "0"},
        check=True,
    )
    directory = tmp_path / "empty"
    directory.mkdir()
    search_path = (directory / ".venv/bin", Path(sys.base_prefix, "bin"), os.defpath)
    environment = {
        "PATH": os.pathsep.join(map(str, search_path)),
        "HOME": str(tmp_path),
        "PIP_FIND_LINKS": str(wheels),
        "PYTHONUNBUFFERED": "1",
    }
    runner = DocExampleRunner(directory, environment | make_free_port_env(), run_installs=True)
    try:
        runner.run_page(ROOT / "docs/start/tutorial.md")
    finally:
        runner.close()
