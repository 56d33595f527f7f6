"""Tests that deferred modules are loaded once, when one of their names is used."""

from __future__ import annotations

import sys
import typing
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path

import pytest

from kvorum._cli.framework.deferred_imports import defer_annotations, defer_modules, defer_package
from kvorum._wire import pb

NAME = "deferred_example"


@pytest.fixture
def loads(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A file to which the example package adds a character whenever it is loaded."""
    record, package = tmp_path / "loads", tmp_path / NAME
    record.touch()
    package.mkdir()
    source = f"with open({str(record)!r}, 'a') as file: file.write('x')\nVALUE = 1\n"
    (package / "__init__.py").write_text(source)
    (package / "table.py").write_text("VALUE = 2\n")
    monkeypatch.syspath_prepend(tmp_path)
    yield record
    for name in (NAME, f"{NAME}.table"):
        sys.modules.pop(name, None)


def test_module_is_loaded_on_first_use(loads: Path) -> None:
    defer_modules(NAME)
    module = __import__(NAME)
    assert loads.read_text() == ""
    assert module.VALUE == __import__(NAME).VALUE == 1
    assert not hasattr(module, "missing")
    assert loads.read_text() == "x"


def test_loaded_module_is_kept(loads: Path) -> None:
    module = import_module(NAME)
    defer_modules(NAME)
    defer_package(NAME)
    assert sys.modules[NAME] is module


def test_module_of_a_package_is_loaded_alone(loads: Path) -> None:
    defer_package(NAME)
    assert import_module(f"{NAME}.table").VALUE == 2
    assert loads.read_text() == ""
    assert import_module(NAME).VALUE == 1


def test_listed_module_of_a_package_is_loaded_on_first_use(loads: Path) -> None:
    defer_package(NAME, "table")
    table = __import__(NAME, fromlist=["table"]).table
    assert f"{NAME}.table" not in sys.modules
    assert table.VALUE == 2
    assert loads.read_text() == ""


def test_deferred_annotations_can_be_evaluated(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(typing, "compile", compile, raising=False)  # removed after the test
    defer_annotations()

    class Example(typing.NamedTuple):
        path: Path | None

    assert typing.get_type_hints(Example) == {"path": Path | None}


def test_no_protocol_needs_the_helpers_that_are_left_out() -> None:
    descriptors = Path(pb.__file__).with_name("descriptors.binpb").read_bytes()
    assert b".google.protobuf." not in descriptors
