"""Tests that Kvorum interprets YAML in the same way as Go's YAML library."""

from __future__ import annotations

from kvorum._member.config.go_yaml import load_first_yaml_document
from kvorum._member.config.value_types import YamlScalar


def test_only_whole_words_are_booleans() -> None:
    assert load_first_yaml_document(b"[yess, node1]") == ["yess", "node1"]
    assert all(
        isinstance(value, YamlScalar) for value in load_first_yaml_document(b"[y, N, yes, No]")
    )
