"""A request without a response may still arrive. So the code above the client repeats a write only
in one of the toolkit's ways, which cannot undo a later write."""

from __future__ import annotations

import ast
from pathlib import Path

PACKAGE = Path(__file__).parents[2] / "src" / "kvorum"


def test_only_the_toolkit_asks_the_client_to_repeat_a_write() -> None:
    files = {
        path.name
        for package in ("_toolkit", "recipes", "integrations")
        for path in (PACKAGE / package).rglob("*.py")
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.keyword) and ast.unparse(node) == "retry=True"
    }
    assert files == {"call_context.py"}
