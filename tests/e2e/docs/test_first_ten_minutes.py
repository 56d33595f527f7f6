"""docs/tutorial.md to the letter, in an empty folder, with nothing but what the page installs."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from tests.harness.doc_examples import Reader, own_server
from tests.harness.project import ROOT


def test_the_first_ten_minutes(tmp_path: Path) -> None:
    wheels = tmp_path / "wheels"  # in the place of PyPI, for Kvorum alone
    build = f"from setuptools.build_meta import build_sdist; build_sdist({str(wheels)!r})"
    for project in (ROOT, ROOT / "server"):
        subprocess.run([sys.executable, "-c", build], cwd=project, check=True)
    options = ("--quiet", "--no-deps", "--no-build-isolation", f"--wheel-dir={wheels}")
    subprocess.run(
        [sys.executable, "-m", "pip", "wheel", *options, *wheels.glob("*.tar.gz")],
        env=os.environ | {"KVORUM_COMPILE": "0"},
        check=True,
    )
    folder = tmp_path / "empty"
    folder.mkdir()
    places = (folder / ".venv/bin", Path(sys.base_prefix, "bin"), os.defpath)
    environment = {
        "PATH": os.pathsep.join(map(str, places)),
        "HOME": str(tmp_path),
        "PIP_FIND_LINKS": str(wheels),
        "PYTHONUNBUFFERED": "1",
    }
    reader = Reader(folder, environment | own_server(), installs=True)
    try:
        reader.follow(ROOT / "docs/tutorial.md")
    finally:
        reader.close()
