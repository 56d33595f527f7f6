"""The core knows no clock, socket, disk, thread or loop, and nothing above it."""

from __future__ import annotations

import ast
from pathlib import Path

import pytest

import kvorum.member.raft

RAFT_SOURCE_FILES = sorted(Path(kvorum.member.raft.__file__).parent.glob("*.py"))

# ``random`` is there for the type of the generator that is passed in, and its default.
ALLOWED_IMPORTS = {
    "__future__",
    "collections",
    "collections.abc",
    "contextlib",
    "dataclasses",
    "enum",
    "random",
    "typing",
    "kvorum.common.types",
    "kvorum.common.varints",
}


def get_imported_modules(file: Path) -> set[str]:
    modules = set()
    for node in ast.walk(ast.parse(file.read_text())):
        if isinstance(node, ast.Import):
            modules |= {name.name for name in node.names}
        elif isinstance(node, ast.ImportFrom):
            modules.add(node.module or "")
    return modules


@pytest.mark.parametrize("file", RAFT_SOURCE_FILES, ids=lambda file: file.stem)
def test_module_has_only_allowed_imports(file):
    forbidden = {
        name
        for name in get_imported_modules(file) - ALLOWED_IMPORTS
        if not name.startswith("kvorum.member.raft")
    }
    assert forbidden == set()


def test_only_config_imports_random():
    assert [file.stem for file in RAFT_SOURCE_FILES if "random" in get_imported_modules(file)] == [
        "config"
    ]
