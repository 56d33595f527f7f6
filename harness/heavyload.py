"""Builds the Go program with the heavy clients, and runs its relay, which delays connections."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from harness.go_build import build_go_binary

MODULE_DIR: Final = Path(__file__).parents[1] / "tests" / "interop" / "heavy_clients" / "heavyload"


def build_heavyload() -> Path:
    return Path(build_go_binary(MODULE_DIR, "heavyload"))


@contextmanager
def run_relay(port: int, target_port: int, round_trip_ms: int) -> Iterator[None]:
    """Forward connections from one local port to another, with a delay."""
    arguments = (f"{round_trip_ms / 2}ms", f"127.0.0.1:{port}", f"127.0.0.1:{target_port}")
    with subprocess.Popen([build_heavyload(), "relay", *arguments]) as process:
        try:
            yield
        finally:
            process.kill()
