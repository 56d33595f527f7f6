"""Converts between objects and their JSON on the server.

Pydantic models do this themselves. msgspec handles everything else: its own models, dataclasses,
attrs classes, ``TypedDict``, ``list[int]`` and so on.
"""

from __future__ import annotations

from typing import Any

from kvorum.client.errors import InvalidValue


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
        if hasattr(model, "model_validate_json"):
            return model.model_validate_json(raw)
        import msgspec

        return msgspec.json.decode(raw, type=model)
    except Exception as error:
        raise InvalidValue(
            f"the value of {key!r} does not match {_format_model_name(model)}: {error}"
        ) from error


def serialize(value: Any, model: Any) -> bytes:
    """Convert an object to JSON. Raises TypeError if it is text or bytes instead of an object."""
    # msgspec would turn text into a JSON string, which could not be read as this model.
    if isinstance(value, str | bytes) and model is not str:
        raise TypeError(
            f"this client accepts only values of type {_format_model_name(model)}, not {value!r}"
        )
    if hasattr(value, "model_dump_json"):
        return str.encode(value.model_dump_json())
    import msgspec

    return msgspec.json.encode(value)


def _format_model_name(model: Any) -> str:
    return model.__name__ if isinstance(model, type) else str(model)
