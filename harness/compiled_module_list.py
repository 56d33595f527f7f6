"""Reads and edits the list of compiled modules in setup.py."""

from __future__ import annotations

import ast
from pathlib import Path

from harness.user_project import ROOT


def list_compiled_modules() -> list[Path]:
    """Return the source paths of the compiled modules, relative to the repository root."""
    modules = ast.literal_eval(_find_module_list((ROOT / "setup.py").read_text()).value)
    return [
        Path("src/kvorum", directory, f"{name}.py")
        for directory, names in modules.items()
        for name in names.split()
    ]


def replace_compiled_module_list(setup_source: str, modules: dict[str, str]) -> str:
    """Return the source of setup.py with the module list replaced."""
    assignment = _find_module_list(setup_source)
    lines = setup_source.splitlines(keepends=True)
    lines[assignment.lineno - 1 : assignment.end_lineno] = [f"COMPILED_MODULES = {modules}\n"]
    return "".join(lines)


def _find_module_list(setup_source: str) -> ast.Assign:
    """Return the assignment in setup.py that lists the compiled modules."""
    (assignment,) = (
        node
        for node in ast.parse(setup_source).body
        if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "COMPILED_MODULES"
    )
    return assignment
