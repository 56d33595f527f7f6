"""Follow docs/start/tutorial.md step by step in an empty directory, using only the packages that
the tutorial tells the reader to install."""

from __future__ import annotations

import os
import sys
from pathlib import Path

from harness.doc_example_runner import DocExampleRunner
from harness.user_project import ROOT
from scripts.release import copy_sources


def test_tutorial_works_in_clean_environment(tmp_path: Path) -> None:
    copy_sources(tmp_path / "kvorum")
    directory = tmp_path / "empty"
    directory.mkdir()
    search_path = (directory / ".venv/bin", Path(sys.base_prefix, "bin"), os.defpath)
    environment = {
        "PATH": os.pathsep.join(map(str, search_path)),
        "HOME": str(tmp_path),
        "KVORUM_COMPILE": "0",
        "PYTHONUNBUFFERED": "1",
    }
    runner = DocExampleRunner(directory, environment, run_installs=True)
    try:
        runner.run_page(ROOT / "docs/start/tutorial.md")
    finally:
        runner.close()
