"""Reads YAML in the same way as etcd. Go's YAML library and PyYAML interpret some unquoted values
differently, and this module follows Go: 1e+06 is a number (PyYAML: a string), 12:30 is a string
(PyYAML: the number 750), y is true (PyYAML: a string), and a date such as 2024-01-31 is a
string."""

from __future__ import annotations

import math
import re
from typing import Any, Final

import yaml

from kvorum._common.gocompat.numbers import parse_int
from kvorum._member.config.value_types import YamlScalar

_INT_TAG: Final = "tag:yaml.org,2002:int"
_BOOL_TAG: Final = "tag:yaml.org,2002:bool"
_COMPATIBLE_TAGS: Final = {f"tag:yaml.org,2002:{kind}" for kind in ("bool", "null", "merge")}
"""Types of unquoted values that PyYAML recognizes in the same way as Go."""
_FLOAT_PATTERN: Final = re.compile(r"[-+]?(\.[0-9]+|[0-9]+(\.[0-9]*)?)([eE][-+]?[0-9]+)?")
_TRUE_VALUES: Final = ("y", "yes", "true", "on")


class GoYamlLoader(getattr(yaml, "CSafeLoader", yaml.SafeLoader)):  # type: ignore[misc]
    """A YAML loader that returns numbers and booleans as `YamlScalar`, and all other unquoted
    values as None or strings.

    It uses libyaml, from which Go's parser was ported, so both accept the same files. If PyYAML was
    built without libyaml, its own parser is used, which refuses tabs between words.
    """

    yaml_implicit_resolvers = {  # noqa: RUF012 - the name is PyYAML's
        first_char: [(tag, pattern) for tag, pattern in resolvers if tag in _COMPATIBLE_TAGS]
        for first_char, resolvers in yaml.SafeLoader.yaml_implicit_resolvers.items()
    }


def _construct_yaml_number(_: GoYamlLoader, node: yaml.ScalarNode) -> YamlScalar | str:
    """Return the value of a scalar that starts like a number: an int or a float, or its text if it
    is neither."""
    text: str = node.value
    digits = text.replace("_", "")
    try:
        return YamlScalar(parse_int(digits, -(1 << 63), (1 << 64) - 1), text)
    except ValueError:
        number = float(digits) if _FLOAT_PATTERN.fullmatch(digits) else math.inf
        return YamlScalar(number, text) if math.isfinite(number) else text


def _construct_yaml_bool(_: GoYamlLoader, node: yaml.ScalarNode) -> YamlScalar:
    return YamlScalar(node.value.lower() in _TRUE_VALUES, node.value)


def load_first_yaml_document(data: bytes) -> Any:
    """Return the first document of a YAML file, or None if it is empty. As in etcd, later documents
    are ignored. Raises yaml.YAMLError, ValueError."""
    loader = GoYamlLoader(data)
    try:
        return loader.get_data() if loader.check_data() else None
    finally:
        loader.dispose()


def _construct_ignoring_tag(loader: GoYamlLoader, node: yaml.Node) -> Any:
    """Ignore unknown tags of values, as in etcd. The value ``<<`` is a string."""
    if isinstance(node, yaml.MappingNode):
        return loader.construct_mapping(node, deep=True)
    if isinstance(node, yaml.SequenceNode):
        return loader.construct_sequence(node, deep=True)
    return node.value


# This pattern matches any value that starts like a number. The constructor checks the whole value.
GoYamlLoader.add_implicit_resolver(_INT_TAG, re.compile("."), list("+-.0123456789"))
GoYamlLoader.add_constructor(_INT_TAG, _construct_yaml_number)
GoYamlLoader.add_implicit_resolver(_BOOL_TAG, re.compile("[yYnN]$"), list("yYnN"))
GoYamlLoader.add_constructor(_BOOL_TAG, _construct_yaml_bool)
GoYamlLoader.add_constructor(None, _construct_ignoring_tag)
