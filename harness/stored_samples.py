"""The data in ``tests/stored/``, as releases have written it.

``FORMAT-VERSION.tar.xz`` is the sample for one version in `kvorum._common.stored_formats`. Samples
never change. Their keys, passwords and secrets were made for them.
"""

from __future__ import annotations

import json
import subprocess
from pathlib import Path
from typing import Any

SAMPLES = Path(__file__).parents[1] / "tests" / "stored"


def unpack_sample(name: str, directory: Path) -> dict[str, Any]:
    """Unpack a sample, such as ``archive-2``, and return its ``expected.json``."""
    directory.mkdir(parents=True, exist_ok=True)
    subprocess.run(["tar", "-xpf", SAMPLES / f"{name}.tar.xz", "-C", directory], check=True)
    details: dict[str, Any] = json.loads((directory / "expected.json").read_text())
    for file in details.get("with_paths", ()):
        path = directory / file
        path.write_text(path.read_text().replace("@FOLDER@", str(directory)))
    return details
