"""Finds the fields in JSON that a model has ignored, and tells typos from other releases' fields.

It compares the JSON with the object that was made from it, whose classes already resolve unions,
generics and forward references. Only a ``TypedDict`` leaves no class behind, so its fields come
from the model's annotations.
"""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from difflib import SequenceMatcher
from typing import Any, Final, NamedTuple, get_args, get_type_hints

_WORD: Final = re.compile(r"[A-Z]+(?![a-z])|[A-Z]?[^\W\d_A-Z]+|\d+")
_SHORT_WORD_LETTERS: Final = 4
_SHORT_WORD_SIMILARITY: Final = 0.66  # allows one wrong letter of three
_WORD_SIMILARITY: Final = 0.75  # allows "maintainence" and "retrys"
_NAME_SIMILARITY: Final = 0.9

_FieldNames = dict[str, list[str]]
"""For each attribute of a class, the names that it can have in JSON."""


class UnknownField(NamedTuple):
    path: str
    """Its place in the JSON, such as ``servers[0].prot``."""
    intended: str
    """The missing field that it closely resembles, or empty if there is none."""


def find_unknown_fields(document: Any, value: Any, model: Any) -> list[UnknownField]:
    """Return the fields of a parsed JSON document that had no effect on the value made from it."""
    schema = getattr(value, "__pydantic_core_schema__", None)
    is_pydantic = hasattr(value, "model_validate_json")  # msgspec decodes everything else
    return list(_FieldFinder(model, schema if is_pydantic else None).visit(document, value, ""))


class _FieldFinder:
    def __init__(self, model: Any, pydantic_schema: Any) -> None:
        self._model = model
        self._pydantic_names: dict[type, _FieldNames] = {}
        self._read_pydantic_schema(pydantic_schema, {})

    def visit(self, document: Any, value: Any, path: str) -> Iterator[UnknownField]:
        if getattr(value, "__pydantic_root_model__", False):
            yield from self.visit(document, value.root, path)
        elif isinstance(document, list):
            for index, pair in enumerate(zip(document, _list_items(value), strict=False)):
                yield from self.visit(*pair, f"{path}[{index}]")
        elif isinstance(document, dict) and isinstance(value, dict) and len(value) < len(document):
            yield from self._visit_typed_dict(document, value, path)
        elif isinstance(document, dict) and isinstance(value, Mapping):
            # Keys may have been converted, for example to numbers, but they keep their order.
            for (key, part), item in zip(document.items(), value.values(), strict=False):
                yield from self.visit(part, value.get(key, item), f"{path}[{key!r}]")
        elif isinstance(document, dict) and (names := self._get_field_names(type(value))):
            yield from self._visit_model(document, value, names, f"{path}." if path else "")

    def _visit_typed_dict(
        self, document: dict[str, Any], value: dict[Any, Any], path: str
    ) -> Iterator[UnknownField]:
        candidates = [names for names in _list_typed_dicts(self._model, []) if names >= set(value)]
        missing = sorted(set().union(*candidates) - set(value))
        for key, part in document.items():
            if key in value:
                yield from self.visit(part, value[key], f"{path}[{key!r}]")
            else:
                intended = next((name for name in missing if is_typo(key, name)), "")
                yield UnknownField(f"{path}[{key!r}]", "" if key in missing else intended)

    def _visit_model(
        self, document: dict[str, Any], value: Any, names: _FieldNames, prefix: str
    ) -> Iterator[UnknownField]:
        extras = getattr(value, "__pydantic_extra__", None) or {}
        # A pydantic validator may have set a field from its former name.
        assigned: set[str] = getattr(value, "__pydantic_fields_set__", set()) - extras.keys()
        known = {_get_tag_field(value)}
        missing: dict[str, str] = {}  # each spelling to compare with, and the name to suggest
        for attribute, aliases in names.items():
            known.update(aliases)
            if key := next((alias for alias in aliases if alias in document), None):
                yield from self.visit(document[key], getattr(value, attribute, None), prefix + key)
            elif attribute not in assigned:
                missing |= dict.fromkeys([*aliases, attribute], aliases[0])
        for key in document:
            if key not in known:
                intended = next((missing[name] for name in missing if is_typo(key, name)), "")
                if intended or key not in extras:
                    yield UnknownField(prefix + key, intended)

    def _get_field_names(self, kind: Any) -> _FieldNames:
        if kind in self._pydantic_names:
            return self._pydantic_names[kind]
        if hasattr(kind, "__struct_fields__"):
            pairs = zip(kind.__struct_fields__, kind.__struct_encode_fields__, strict=True)
            return {attribute: [name] for attribute, name in pairs}
        if dataclasses.is_dataclass(kind):
            return {field.name: [field.name] for field in dataclasses.fields(kind)}
        return {field.name: [field.name] for field in getattr(kind, "__attrs_attrs__", ())}

    def _read_pydantic_schema(self, node: Any, owner: dict[str, Any]) -> None:
        """Only the schema has the aliases that a plain dataclass gets from the model around it."""
        if isinstance(node, list | tuple):
            for child in node:
                self._read_pydantic_schema(child, owner)
        elif isinstance(node, dict):
            kind = node.get("type")
            if kind in ("model", "dataclass"):
                owner = node
            elif kind == "model-fields":
                self._add_pydantic_fields(owner, node["fields"])
            elif kind == "dataclass-args":
                self._add_pydantic_fields(owner, {field["name"]: field for field in node["fields"]})
            for key, child in node.items():
                if (kind, key) != ("default", "default"):  # it can be any dictionary
                    self._read_pydantic_schema(child, owner)

    def _add_pydantic_fields(self, owner: dict[str, Any], fields: dict[str, Any]) -> None:
        names = self._pydantic_names.setdefault(owner["cls"], {})
        for attribute, field in fields.items():
            aliases = _list_aliases(attribute, field, owner.get("config", {}))
            names.setdefault(attribute, []).extend(aliases)


def _list_aliases(attribute: str, field: dict[str, Any], config: dict[str, Any]) -> list[str]:
    """Return the names under which pydantic looks for a field. Of a path, that is the start."""
    alias = field.get("validation_alias")
    if alias is None or not config.get("validate_by_alias", True):
        return [attribute]
    if isinstance(alias, str):
        aliases = [alias]
    else:
        aliases = [path[0] for path in alias] if isinstance(alias[0], list) else alias[:1]
    by_name = config.get("validate_by_name") or config.get("populate_by_name")
    return [*aliases, attribute] if by_name else aliases


def _list_typed_dicts(kind: Any, seen: list[Any]) -> Iterator[set[str]]:
    """Yield the field names of each ``TypedDict`` in a type, at any depth."""
    if kind in seen:
        return
    seen.append(kind)
    if hasattr(kind, "__optional_keys__"):
        yield kind.__required_keys__ | kind.__optional_keys__
    parts = list(get_args(kind))
    with suppress(NameError, TypeError):  # not a class, or its annotations need local names
        parts += get_type_hints(kind).values()
    for part in parts:
        yield from _list_typed_dicts(part, seen)


def _list_items(value: Any) -> list[Any]:
    """Return what the items of a JSON array have become."""
    if hasattr(value, "__struct_fields__"):  # with array_like=True
        return [getattr(value, name) for name in value.__struct_fields__]
    return list(value) if isinstance(value, list | tuple | set | frozenset) else []


def _get_tag_field(value: Any) -> str | None:
    """Return the field that msgspec uses to choose among the structs of a union."""
    return getattr(getattr(value, "__struct_config__", None), "tag_field", None)


def is_typo(written: str, name: str) -> bool:
    """Whether one name is probably a mistake for the other. Case and separators do not count.

    Words are compared one by one, because ``min_connections`` is not a typo of ``max_connections``.
    """
    words, expected = ([word.casefold() for word in _WORD.findall(x)] for x in (written, name))
    joined, expected_joined = "".join(words), "".join(expected)
    if joined == expected_joined:
        return True
    if re.sub(r"\d", "", joined) == re.sub(r"\d", "", expected_joined):
        return False  # numbered fields, such as api_v2 and api_v3
    if len(words) == len(expected):
        return all(map(_is_similar_word, words, expected))
    is_as_long = abs(len(joined) - len(expected_joined)) <= 1
    return is_as_long and _get_similarity(joined, expected_joined) >= _NAME_SIMILARITY


def _is_similar_word(word: str, expected: str) -> bool:
    if _has_other_prefix(word, expected):
        return False
    is_short = max(len(word), len(expected)) <= _SHORT_WORD_LETTERS
    minimum = _SHORT_WORD_SIMILARITY if is_short else _WORD_SIMILARITY
    return sorted(word) == sorted(expected) or _get_similarity(word, expected) >= minimum


def _has_other_prefix(word: str, expected: str) -> bool:
    """Whether the starts differ by more than one slip, as with "secure" and "insecure"."""
    is_one_slip = not {word, word[1:]}.isdisjoint({expected, expected[1:]})
    return not is_one_slip and expected[0] != word[0] and expected[:2] != word[1::-1]


def _get_similarity(first: str, second: str) -> float:
    return SequenceMatcher(None, first, second).ratio()
