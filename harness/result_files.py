"""Writes the result files that ``make results`` publishes on the page "How it is tested"."""

from __future__ import annotations

import json
import os
import platform
import subprocess
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

from harness.user_project import ROOT

RESULTS_DIR: Final = ROOT / "build" / "results"


def run_git(*arguments: str) -> str:
    """Return the output of a Git command, or an empty string if the source tree is not a Git
    repository."""
    try:
        output = subprocess.check_output(["git", *arguments], cwd=ROOT, stderr=subprocess.DEVNULL)
    except (OSError, subprocess.CalledProcessError):
        return ""
    return output.decode(errors="replace").strip()


def describe_run() -> dict[str, Any]:
    """Return the date, the current commit and a description of the machine. Call this at the start
    of a run, in case a new commit is made during the run."""
    return {
        "date": datetime.now(UTC).date().isoformat(),
        "commit": run_git("describe", "--always", "--dirty", "--exclude=*") or "unknown",
        "machine": f"{platform.system()} {platform.machine()}, {os.cpu_count()} cores",
        "python": platform.python_version(),
    }


def write_result_file(name: str, result: dict[str, Any]) -> Path:
    """Write ``build/results/NAME.json``, and return its path relative to the repository."""
    RESULTS_DIR.mkdir(parents=True, exist_ok=True)
    path = RESULTS_DIR / f"{name}.json"
    path.write_text(json.dumps(result, indent=2) + "\n")
    return path.relative_to(ROOT)
