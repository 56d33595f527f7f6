"""Checks that the tests listed for the ways of detecting damage exist, and can run compiled."""

from __future__ import annotations

import re

from harness.user_project import ROOT


def test_every_check_names_a_test_of_the_compiled_server() -> None:
    page = (ROOT / "tests/e2e/corruption/README.md").read_text()
    citations = re.findall(r"`(\S+\.py)::(test_\w+)` \|$", page, re.MULTILINE)
    assert citations
    for path, name in citations:
        before, found, _ = (ROOT / "tests" / path).read_text().partition(f"def {name}(")
        assert found, name
        decorators = before.rpartition("\n\n\n")[2]
        assert "interpreted_only" not in decorators, name
