"""Checks that the fault test leaves out no public operation, and that its bugs can be planted."""

from __future__ import annotations

import inspect

import pytest

from kvorum import recipes
from tests.integration.faults.table import MODULES, load_features


def list_public_methods(cls: type) -> set[str]:
    """Methods that another library's base class provides are built on the overridden ones."""
    return {
        name
        for name, function in inspect.getmembers(cls, inspect.isfunction)
        if not name.startswith("_") and function.__module__.startswith("kvorum.")
    }


@pytest.mark.parametrize("module", [name for name in MODULES if name != "toolkit"])
def test_every_public_method_meets_the_faults(module: str) -> None:
    features = load_features(module)
    classes = [cls for feature in features for cls in feature.classes]
    assert classes, "list the classes that this module tests"
    calls = {scenario.call.name for feature in features for scenario in feature.scenarios}
    covered = {name: call for feature in features for name, call in feature.covered.items()}
    exempt = {name for feature in features for name, reason in feature.exempt.items() if reason}
    assert not set(covered.values()) - calls, "these are the call of no scenario"
    missing = {
        f"{cls.__name__}.{name}"
        for cls in classes
        for name in list_public_methods(cls) - calls - covered.keys() - exempt
    }
    assert not missing, "add a scenario for these, or say in `exempt` why they need none"
    for name in covered.keys() | exempt:
        assert any(hasattr(cls, name) for cls in classes), f"no class has a method {name}"


def test_every_recipe_is_in_the_table() -> None:
    listed = {cls for name in MODULES for one in load_features(name) for cls in one.classes}
    exported = (getattr(recipes, name) for name in recipes.__all__)
    assert not {cls for cls in exported if list_public_methods(cls)} - listed


@pytest.mark.parametrize("module", MODULES)
def test_planted_bugs_fit_the_source(module: str) -> None:
    for feature in load_features(module):
        for bug in feature.bugs:
            compile(bug.edit_source()[1], bug.module, "exec")
