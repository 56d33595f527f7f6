"""The way from etcd to Kvorum and back, as the README shows it: the tests go it again."""

from __future__ import annotations

import os
import re
import runpy
import subprocess
import sys
from pathlib import Path
from typing import Any, Final

from tests.harness.project import ROOT

TOOL: Final = ROOT / "tools" / "recording.py"
RECORDING: Any = runpy.run_path(str(TOOL))
SHOWN: Final = ROOT / "docs" / "assets" / RECORDING["NAME"]
OUTCOME: Final = re.compile(r"([\d,]+) puts, none failed")


def text(cast: Path, kind: str) -> str:
    """What was typed ("i") in a recording, or what the terminal has shown ("o")."""
    events = RECORDING["events_of"](cast.read_text())
    return "".join(event.text for event in events if event.kind == kind)


def test_anybody_can_have_the_session(new_etcd: Path, tmp_path: Path) -> None:
    """With the commands of the recording, and addresses that nobody else has. The program that puts
    rests now and then: it is to notice when nobody answers, and not to use the whole machine."""
    network = f"127.{20 + os.getpid() % 200}.{os.getpid() // 200 % 250}."
    command = [
        sys.executable,
        TOOL,
        new_etcd,
        "--network",
        network,
        "--folder",
        tmp_path,
        "--rest=0.03",
    ]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    cast = tmp_path / SHOWN.with_suffix(".cast").name
    typed = text(cast, "i").replace(network, "127.0.0.")
    assert typed == text(SHOWN.with_suffix(".cast"), "i"), "it has changed: make recording"
    seen = text(cast, "o")
    (puts,) = OUTCOME.findall(seen)
    assert puts != "0"
    assert f"{puts} keys are there" in seen


def test_the_readme_shows_what_was_recorded() -> None:
    cast, picture = SHOWN.with_suffix(".cast"), SHOWN.with_suffix(".svg")
    events = RECORDING["events_of"](cast.read_text())
    assert picture.read_text() == RECORDING["picture"](events)
    (puts,) = OUTCOME.findall(text(cast, "o"))
    assert f" {puts} puts failed" in " ".join((ROOT / "README.md").read_text().split())
