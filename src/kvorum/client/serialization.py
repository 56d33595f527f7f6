"""Converts between objects and their JSON on the server.

Pydantic models do this themselves. msgspec handles everything else: its own models, dataclasses,
attrs classes, ``TypedDict``, ``list[int]`` and so on.
"""

from __future__ import annotations

from dataclasses import fields as list_fields
from dataclasses import is_dataclass
from importlib import import_module
from typing import Any

from kvorum.client.errors import InvalidValue
from kvorum.client.stored_json import to_plain_utf8


def require_model_library(model: Any) -> Any:
    """Return the model. Raises ImportError if the library that it needs is not installed."""
    if not hasattr(model, "model_validate_json"):
        try:
            import msgspec  # noqa: F401
        except ImportError:
            message = f"values of type {_format_model_name(model)} require: pip install msgspec"
            raise ImportError(message) from None
    return model


def deserialize(key: str, raw: bytes, model: Any) -> Any:
    """Convert a stored value to an object. Raises InvalidValue if it does not match the model."""
    try:
        return _decode(to_plain_utf8(raw), model)
    except Exception as error:
        raise InvalidValue(
            f"the value of {key!r} does not match {_format_model_name(model)}: {error}"
        ) from error


def serialize(value: Any, model: Any) -> bytes:
    """Convert an object to JSON. Raises TypeError if it is text or bytes instead of an object, and
    InvalidValue unless it would be read back equal."""
    name = _format_model_name(model)
    # msgspec would turn text into a JSON string, which could not be read as this model.
    if isinstance(value, str | bytes) and model is not str:
        raise TypeError(f"this client accepts only values of type {name}, not {value!r}")
    problems = []
    # Pydantic reads aliases, but a field can have one that is only for writing.
    for by_alias in (True, False) if hasattr(value, "model_dump_json") else (True,):
        try:
            raw = _encode(value, by_alias=by_alias)
        except Exception as error:
            problems.append(f"{name}{_find_unencodable(value)} has no JSON form: {error}")
            continue
        try:
            problem = _find_change(value, _decode(raw, model), name)
        except Exception as error:
            problem = f"it would not match {name}: {error}"
        if not problem:
            return raw
        problems.append(problem)
    raise InvalidValue(f"cannot store this value, because {problems[0]}")


def _encode(value: Any, *, by_alias: bool) -> bytes:
    if hasattr(value, "model_dump_json"):  # ``round_trip`` leaves out computed fields
        return str.encode(value.model_dump_json(by_alias=by_alias, round_trip=True))
    import msgspec

    return msgspec.json.encode(value)


def _decode(raw: bytes, model: Any) -> Any:
    if hasattr(model, "model_validate_json"):
        return model.model_validate_json(raw)
    import msgspec

    return msgspec.json.decode(raw, type=model)


def _list_parts(value: Any) -> dict[str, Any] | None:
    """Return the fields or items by how Python refers to them, or None for a simple value."""
    kind = type(value)
    if isinstance(value, dict):
        return {f"[{key!r}]": item for key, item in value.items()}
    if isinstance(value, list | tuple):
        return {f"[{index}]": item for index, item in enumerate(value)}
    if hasattr(kind, "__pydantic_private__"):
        names = [*kind.model_fields, *(value.__pydantic_private__ or ())]
        fields = {name: getattr(value, name, None) for name in names} | (value.model_extra or {})
        return {f".{name}": field for name, field in fields.items()}
    if hasattr(kind, "__attrs_attrs__"):
        names = [attribute.name for attribute in kind.__attrs_attrs__]
    elif hasattr(kind, "__struct_fields__"):
        names = kind.__struct_fields__
    elif is_dataclass(kind):
        names = [field.name for field in list_fields(kind)]
    else:
        return None
    return {f".{name}": getattr(value, name, None) for name in names}


def _find_change(old: Any, new: Any, path: str) -> str:
    """Describe the first part that differs, without its value, which may be a secret."""
    # The parts decide, because a class may leave fields out of its comparison, or have none.
    before = _list_parts(old) if type(old) is type(new) else None
    if before is None:
        if old == new or (old != old and new != new):
            return ""
        if hasattr(old, "get_secret_value"):
            return f"{path} is a secret, which would be overwritten. To store it, make it a str"
        if type(old) is not type(new):
            return f"{path} would come back as {type(new).__name__}, not {type(old).__name__}"
        return f"{path} would come back with another value"
    if isinstance(old, dict) and old.keys() == new.keys():
        new = {key: new[key] for key in old}  # equal keys can look different
    after = _list_parts(new) or {}
    if different := before.keys() ^ after.keys():
        return f"{path}{min(different)} would be lost or renamed"
    changes = (_find_change(part, after[name], path + name) for name, part in before.items())
    return next(filter(None, changes), "")


def _find_unencodable(value: Any) -> str:
    """Return the first field or item that cannot be encoded."""
    if hasattr(value, "model_dump_json"):
        encode = import_module("pydantic_core").to_json
    else:
        encode = import_module("msgspec.json").encode
    for name, part in (_list_parts(value) or {}).items():
        try:
            encode(part)
        except Exception:
            return name
    return ""


def _format_model_name(model: Any) -> str:
    return model.__name__ if isinstance(model, type) else str(model)
