"""Check that the README's demo, which migrates from etcd to Kvorum and back, can be reproduced."""

from __future__ import annotations

import os
import re
import runpy
import subprocess
import sys
from pathlib import Path
from typing import Any, Final

from harness.user_project import ROOT

RECORDER_SCRIPT: Final = ROOT / "scripts/record_demo.py"
RECORDER_GLOBALS: Any = runpy.run_path(str(RECORDER_SCRIPT))
PUBLISHED_RECORDING: Final = ROOT / "docs" / "assets" / RECORDER_GLOBALS["RECORDING_NAME"]
SUMMARY_PATTERN: Final = re.compile(r"([\d,]+) puts, none failed")


def read_cast_text(cast: Path, kind: str) -> str:
    """Return a recording's keyboard input ("i") or terminal output ("o")."""
    events = RECORDER_GLOBALS["parse_asciicast"](cast.read_text())
    return "".join(event.text for event in events if event.kind == kind)


def test_demo_is_reproducible(etcd37_binary: Path, tmp_path: Path) -> None:
    """Record the demo again, on loopback addresses that no other test uses.

    The demo runs a client that writes continuously to detect outages. Here that client pauses
    between puts, so that it does not overload the test machine.
    """
    network = f"127.{20 + os.getpid() % 200}.{os.getpid() // 200 % 250}."
    command = [
        sys.executable,
        RECORDER_SCRIPT,
        etcd37_binary,
        "--network",
        network,
        "--output-dir",
        tmp_path,
        "--put-delay=0.03",
    ]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    cast = tmp_path / PUBLISHED_RECORDING.with_suffix(".cast").name
    typed = read_cast_text(cast, "i").replace(network, "127.0.0.")
    assert typed == read_cast_text(PUBLISHED_RECORDING.with_suffix(".cast"), "i"), (
        "out of date: run `make recording`"
    )
    output = read_cast_text(cast, "o")
    (puts,) = SUMMARY_PATTERN.findall(output)
    assert puts != "0"
    assert f"{puts} keys stored" in output


def test_readme_matches_recording() -> None:
    cast, svg = PUBLISHED_RECORDING.with_suffix(".cast"), PUBLISHED_RECORDING.with_suffix(".svg")
    events = RECORDER_GLOBALS["parse_asciicast"](cast.read_text())
    assert svg.read_text() == RECORDER_GLOBALS["render_animated_svg"](events)
    (puts,) = SUMMARY_PATTERN.findall(read_cast_text(cast, "o"))
    assert f" {puts} puts succeeded" in " ".join((ROOT / "README.md").read_text().split())
