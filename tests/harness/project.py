"""A user's folder with tests, where this checkout counts as installed."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[2]


class Project:
    """``folder`` has no configuration; temporary files go to ``temporary``. Programs that get
    ``environment`` use this checkout."""

    def __init__(self, place: Path) -> None:
        self.folder = place / "project"
        self.temporary = place / "tmp"
        for made in (self.folder, self.temporary):
            made.mkdir()
        plain = os.environ.get("KVORUM_PLAIN", "")
        self.environment = {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "KVORUM_PLAIN": plain,
            "PYTHONPATH": f"{_installed(place / 'site')}:{ROOT / 'src'}",
            "TMPDIR": str(self.temporary),
        }

    def test(self, *arguments: str) -> str:
        """Run pytest; all that it says."""
        said = self.folder / "said"  # a pipe would wait for everybody who has it open
        with said.open("w") as output:
            subprocess.run(
                [sys.executable, "-m", "pytest", "-v", "--durations=0", *arguments],
                cwd=self.folder,
                env=self.environment,
                stdout=output,
                stderr=output,
                timeout=100,
                check=False,
            )
        return said.read_text()


def _installed(site: Path) -> Path:
    """A folder that declares the plugin as an installed package would."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    info = site / "kvorum-0.dist-info"
    info.mkdir(parents=True)
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: kvorum\nVersion: 0\n")
    points = (f"{name} = {at}" for name, at in project["entry-points"]["pytest11"].items())
    (info / "entry_points.txt").write_text("\n".join(["[pytest11]", *points]))
    # By this list pytest decides whose assertions it rewrites.
    (info / "RECORD").write_text("kvorum/__init__.py,,\nkvorum/testing/plugin.py,,\n")
    return site


def outcome(said: str) -> str:
    """The last line of pytest without its time: ``2 passed``."""
    return re.sub(r" in .*", "", said.splitlines()[-1].strip("= "))
