"""The modules that are compiled, by the list in server/setup.py."""

from __future__ import annotations

import ast
from pathlib import Path

from tests.harness.project import ROOT


def hot_modules() -> list[Path]:
    """Their sources, below the root."""
    hot = ast.literal_eval(_listed((ROOT / "server" / "setup.py").read_text()).value)
    return [
        Path("src/kvorum", folder, f"{name}.py")
        for folder, names in hot.items()
        for name in names.split()
    ]


def with_hot(setup: str, hot: dict[str, str]) -> str:
    """The text of setup.py, with another list."""
    listed = _listed(setup)
    lines = setup.splitlines(keepends=True)
    lines[listed.lineno - 1 : listed.end_lineno] = [f"HOT = {hot}\n"]
    return "".join(lines)


def _listed(setup: str) -> ast.Assign:
    """Where the list is in the text of setup.py."""
    (listed,) = (
        node
        for node in ast.parse(setup).body
        if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "HOT"
    )
    return listed
