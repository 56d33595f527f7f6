"""Checks that the Raft core does not import Kvorum's higher layers, or any module that provides
clocks, I/O, threads or event loops."""

from __future__ import annotations

import ast
from pathlib import Path

import pytest

import kvorum._member.raft

RAFT_SOURCE_FILES = sorted(Path(kvorum._member.raft.__file__).parent.glob("*.py"))

# The caller supplies the random number generator. ``random`` is imported only for the type
# annotation and the default value.
ALLOWED_IMPORTS = {
    "__future__",
    "collections",
    "collections.abc",
    "contextlib",
    "dataclasses",
    "enum",
    "random",
    "typing",
    "kvorum._common.types",
    "kvorum._wire.pb.varint",
}
CODEC_IMPORTS = {"google.protobuf", "kvorum._wire.pb"}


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
        if not name.startswith("kvorum._member.raft")
    }
    assert forbidden == (CODEC_IMPORTS if file.stem == "codec" else set())


def test_only_config_imports_random():
    assert [file.stem for file in RAFT_SOURCE_FILES if "random" in get_imported_modules(file)] == [
        "config"
    ]
