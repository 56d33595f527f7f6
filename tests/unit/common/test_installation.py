"""Which version may replace a member, and how a process notices that its files are gone."""

from __future__ import annotations

import re
from itertools import product
from pathlib import Path

import pytest

from kvorum import version
from kvorum._common.installation import Installation, is_at_least
from kvorum._hosting.daemon.attached_app_processes import LATE_IMPORTS


def test_versions_are_ordered() -> None:
    ordered = ["1.0.0a2", "1.0.0b1", "1.0.0rc1", "1.0.0rc10", "1.0.0", "1.9.0", "1.10.0"]
    for (i, own), (j, other) in product(enumerate(ordered), repeat=2):
        assert is_at_least(own, other) == (i >= j)
    assert is_at_least("2.dev", "2.dev")
    assert not is_at_least("2.dev", "1.0.0")


def test_deleted_or_upgraded_files_are_noticed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(version, "__file__", str(module := tmp_path / "version.py"))
    assert Installation().is_intact() is None  # as in a zip file
    module.write_text("1")
    installation = Installation()
    module.unlink()
    assert installation.is_intact() is False
    module.write_text("2")
    assert installation.is_intact() is False
    module.write_text("1")
    assert installation.is_intact()


def test_embedded_member_loads_early_what_it_cannot_run_without() -> None:
    member = Path(version.__file__).with_name("_member")
    sources = [
        path.read_text()
        for package in ("backend", "server/snapshots", "server/cluster", "server/repair/compare")
        for path in (member / package).glob("*.py")
        if path.name != "bolt_import.py"  # only for the files of etcd
    ]
    late = set(re.findall(r"^ {8,}(?:from|import) ([a-z_.]+)(?: import|$)", "".join(sources), re.M))
    assert late
    assert late <= set(LATE_IMPORTS)
