"""Result files with several runs, for comparisons whose ratios vary from one occasion to the next.

A file is ``{"runs": [{"context": ..., "rows": [...]}, ...]}``. Each row has a ``name``, a
``group``, the microseconds ``kvorum_us`` and ``peer_us``, and their ``ratio``.
"""

from __future__ import annotations

import json
import subprocess
from pathlib import Path
from typing import Any, Final

from bench.report import collect_machine_info, write_json
from kvorum.compiled_modules import is_compiled

_ROOT: Final = Path(__file__).resolve().parents[1]


def collect_context(data_root: Path, settings: dict[str, Any]) -> dict[str, Any]:
    """Call this before a run, so that the load average is that of other programs."""
    context = collect_machine_info(data_root)
    if not _has_changed_code():
        context["commit"] = context["commit"].removesuffix("-dirty")
    return context | {"settings": settings, "versions": {}, "compiled": is_compiled()}


def _has_changed_code() -> bool:
    """The first run of a series changes a result file, which must not mark the others as dirty."""
    command = ["git", "diff", "--quiet", "HEAD", "--", ".", ":!docs/results"]
    try:
        return subprocess.run(command, cwd=_ROOT, capture_output=True, check=False).returncode != 0
    except FileNotFoundError:  # without Git, there is no commit to correct
        return True


def append_run(path: Path, context: dict[str, Any], rows: list[dict[str, Any]]) -> None:
    """Create the file if it does not exist."""
    runs = json.loads(path.read_text())["runs"] if path.exists() else []
    write_json(path, {"runs": [*runs, {"context": context, "rows": rows}]})
    print(f"saved run {len(runs) + 1} in {path}")
