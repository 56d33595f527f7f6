"""Tests for interrupting the import of the protobuf message classes."""

from __future__ import annotations

import subprocess
import sys

import pytest

INTERRUPTED_IMPORT_SCRIPT = """
import sys

class Interrupter:
    def find_spec(self, name, *_):
        if name == "google.protobuf.internal.well_known_types":
            raise KeyboardInterrupt

sys.meta_path.insert(0, Interrupter())
try:
    from kvorum._wire.pb import etcdserverpb
except KeyboardInterrupt:
    print("interrupted")
"""


@pytest.mark.realtime
def test_ctrl_c_during_the_import_does_not_crash_python() -> None:
    command = [sys.executable, "-c", INTERRUPTED_IMPORT_SCRIPT]
    assert subprocess.check_output(command, text=True) == "interrupted\n"
