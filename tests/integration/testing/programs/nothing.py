"""A user's tests that want no etcd: the plugin has hardly anything imported for them."""

from __future__ import annotations

import sys


def test_nothing() -> None:
    assert "kvorum.testing.plugin" in sys.modules
    ours = [name for name in sys.modules if name.startswith("kvorum")]
    assert len(ours) < 10, ours
    assert sys.modules.keys().isdisjoint({"uvloop", "lmdb", "google.protobuf", "cryptography"})
