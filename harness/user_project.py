"""Creates a temporary project like a user's, in which this checkout of Kvorum appears to be an
installed package."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[1]


class TempUserProject:
    """A project in ``directory`` with no pytest configuration. Processes started with
    ``environment`` use this checkout, and write temporary files to ``temp_dir``."""

    def __init__(self, base_dir: Path) -> None:
        self.directory = base_dir / "project"
        self.temp_dir = base_dir / "tmp"
        for directory in (self.directory, self.temp_dir):
            directory.mkdir()
        no_extensions = os.environ.get("KVORUM_NO_EXTENSIONS", "")
        self.environment = {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "KVORUM_NO_EXTENSIONS": no_extensions,
            "PYTHONPATH": f"{_create_fake_dist_info(base_dir / 'site')}:{ROOT / 'src'}",
            "TMPDIR": str(self.temp_dir),
        }

    def run_pytest(self, *arguments: str) -> str:
        """Run pytest and return its output."""
        # Capture the output in a file. Reading from a pipe would block until every child process
        # had closed it.
        output_path = self.directory / "output"
        with output_path.open("w") as output:
            subprocess.run(
                [sys.executable, "-m", "pytest", "-v", "--durations=0", *arguments],
                cwd=self.directory,
                env=self.environment,
                stdout=output,
                stderr=output,
                timeout=100,
                check=False,
            )
        return output_path.read_text()


def _create_fake_dist_info(site_dir: Path) -> Path:
    """Create package metadata that registers the entry points, as an installation would."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    info = site_dir / "kvorum-0.dist-info"
    info.mkdir(parents=True)
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: kvorum\nVersion: 0\n")
    lines = []
    for group, entry_points in project["entry-points"].items():
        lines += [f"[{group}]", *(f"{name} = {target}" for name, target in entry_points.items())]
    (info / "entry_points.txt").write_text("\n".join(lines))
    # pytest uses this list to decide which modules get assertion rewriting.
    (info / "RECORD").write_text("kvorum/__init__.py,,\nkvorum/testing/pytest_plugin.py,,\n")
    return site_dir


def parse_pytest_summary(output: str) -> str:
    """Return pytest's summary line without the duration, for example ``2 passed``."""
    return re.sub(r" in .*", "", output.splitlines()[-1].strip("= "))
