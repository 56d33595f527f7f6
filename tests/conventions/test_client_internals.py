"""Checks that other packages use the client's private parts only through ``client/internal.py``."""

from __future__ import annotations

import ast
from pathlib import Path

import kvorum

PACKAGE = Path(kvorum.__file__).parent
PRIVATE_NAMES = {"_view", "_transport", "_derive", "_call"}


def test_only_the_client_uses_its_private_names() -> None:
    uses = []
    for path in set(PACKAGE.rglob("*.py")) - set((PACKAGE / "client").rglob("*.py")):
        text = path.read_text()
        if not any(f".{name}" in text for name in PRIVATE_NAMES):
            continue
        nodes = list(ast.walk(ast.parse(text)))
        bases = [base for node in nodes if isinstance(node, ast.ClassDef) for base in node.bases]
        has_subclass = any("Client[" in ast.unparse(base) for base in bases)
        uses += [
            f"{path.relative_to(PACKAGE)}:{node.lineno}"
            for node in nodes
            if isinstance(node, ast.Attribute) and node.attr in PRIVATE_NAMES
            # Other classes may have their own attributes with these names.
            if has_subclass or ast.unparse(node.value) != "self"
        ]
    assert not uses
