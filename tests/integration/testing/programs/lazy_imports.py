"""Sample user test: the plugin imports almost nothing unless one of its fixtures is used."""

from __future__ import annotations

import sys


def test_plugin_imports_few_modules() -> None:
    assert "kvorum.testing.pytest_plugin" in sys.modules
    modules = [name for name in sys.modules if name.startswith("kvorum")]
    assert len(modules) < 10, modules
    assert sys.modules.keys().isdisjoint({"uvloop", "lmdb", "google.protobuf", "cryptography"})
