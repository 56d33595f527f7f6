"""The blocking form is written from the async one."""

from __future__ import annotations

import runpy

from tests.harness.project import ROOT

TOOL = ROOT / "tools" / "blocking.py"


def test_the_blocking_form_is_as_new_as_the_async_one() -> None:
    """After a change of that, `make blocking` writes it anew."""
    for path, text in runpy.run_path(str(TOOL))["written"]().items():
        assert path.read_text() == text, path
