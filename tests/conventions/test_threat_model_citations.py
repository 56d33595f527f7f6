"""Checks that every test cited in the threat model exists."""

from __future__ import annotations

import re

from tests.harness.user_project import ROOT


def test_every_claim_names_an_existing_test() -> None:
    page = (ROOT / "docs" / "operations/threat-model.md").read_text()
    rows = re.findall(r"^\| (?!cannot |--- ).*", page, re.MULTILINE)
    assert rows
    for row in rows:
        match = re.search(r"`(\S+\.py)::(test_\w+)` \|$", row)
        assert match, row
        assert f"def {match[2]}(" in (ROOT / "tests" / match[1]).read_text(), row
