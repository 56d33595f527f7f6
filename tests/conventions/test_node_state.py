"""Several threads share a node, so only its own methods may change it."""

from __future__ import annotations

import ast

from harness.user_project import ROOT


def test_no_module_assigns_a_field_of_the_node() -> None:
    assigned = [
        f"{path.name}: {ast.unparse(target)}"
        for path in (ROOT / "src" / "kvorum" / "_hosting" / "autocluster").glob("*.py")
        for target in ast.walk(ast.parse(path.read_text()))
        if isinstance(target, ast.Attribute) and not isinstance(target.ctx, ast.Load)
        if ast.unparse(target.value) != "self"
    ]
    assert assigned == ["fixed_client.py: session.settings"]


def test_simulation_patches_only_to_plant_bugs() -> None:
    for path in (ROOT / "sim" / "lifecycle").glob("*.py"):
        text = path.read_text()
        assert path.name == "bugs.py" or not ("setattr" in text or "mock" in text), path
