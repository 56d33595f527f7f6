"""The value types of settings. Each type reads a value from a flag, from YAML or from a keyword
argument, and formats it as text."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from typing import Any, Final, Generic, NamedTuple, TypeVar

from kvorum._common.gocompat import durations
from kvorum._common.gocompat.numbers import parse_bool, parse_int
from kvorum._member.config.feature_gates import FeatureGates, parse_feature_gates
from kvorum._wire.net.urls import URL, parse_url, parse_urls

T = TypeVar("T")


class YamlScalar(NamedTuple):
    """An unquoted number or boolean in YAML, together with its original text. String settings use
    the text. Otherwise, 0123 would become 83, and ``no`` would become false."""

    value: bool | int | float
    text: str

    # `str` uses this, too, so a string setting gets the original text.
    def __repr__(self) -> str:
        return self.text


class SettingType(Generic[T]):
    """The type of a setting. `parse` reads the text of a flag or a variable, `from_yaml` a YAML
    value, and `from_python` a keyword argument. They raise ValueError. `to_text` formats a value.
    """

    is_bool = False

    def __init__(self, parse: Callable[[str], T], to_text: Callable[[T], str]) -> None:
        self.parse = parse
        self.to_text = to_text

    def from_yaml(self, value: object) -> T:
        """Read a YAML value that is not null. Types are strict, as in etcd, except that a string
        setting accepts a `YamlScalar`."""
        return self.parse(_scalar_to_str(value))

    def from_python(self, value: object) -> T:
        """Read a value passed as a keyword argument. ``typed_kwargs.py`` lists the accepted
        types."""
        if isinstance(value, os.PathLike):
            value = os.fspath(value)
        if not isinstance(value, str):
            raise ValueError(f"expected a string, but got {value!r}")
        return self.parse(value)


class _BoolType(SettingType[bool]):
    is_bool = True

    def from_yaml(self, value: object) -> bool:
        unwrapped = _unwrap_scalar(value)
        if not isinstance(unwrapped, bool):
            raise ValueError(f"expected true or false, but got {value!r}")
        return unwrapped

    from_python = from_yaml


class _IntType(SettingType[int]):
    def __init__(self, low: int, high: int) -> None:
        super().__init__(lambda text: parse_int(text, low, high), str)
        self._low, self._high = low, high

    def from_yaml(self, value: object) -> int:
        number = _to_int_or_none(value)
        if number is None:
            raise ValueError(f"expected a whole number, but got {value!r}")
        if not self._low <= number <= self._high:
            raise ValueError(f"{value} is out of range ({self._low} to {self._high})")
        return number

    from_python = from_yaml


class _DurationType(SettingType[float]):
    """A duration. The value is a float in seconds. On the command line, durations have Go's
    notation (``1m30s``); in YAML, they are integers in nanoseconds."""

    def __init__(self) -> None:
        super().__init__(self._parse, format_go_duration)

    @staticmethod
    def _parse(text: str) -> float:
        return durations.parse_duration(text) / durations.SECOND

    def from_yaml(self, value: object) -> float:
        number = _to_int_or_none(value)
        if number is None:
            raise ValueError(
                f"expected a duration as an integer in nanoseconds (600000000000 for 10m), "
                f"but got {value!r}"
            )
        return number / durations.SECOND

    def from_python(self, value: object) -> float:
        if isinstance(value, bool) or not isinstance(value, int | float):
            raise ValueError(f"expected a number of seconds, but got {value!r}")
        return float(value)


class _UrlListType(SettingType[tuple[URL, ...]]):
    def __init__(self) -> None:
        super().__init__(lambda text: parse_urls(text) if text else (), _join_with_commas)

    def from_python(self, value: object) -> tuple[URL, ...]:
        if isinstance(value, str):
            return self.parse(value)
        urls = (value,) if isinstance(value, URL) else _require_iterable(value)
        return tuple(sorted({parse_url(str(url)) for url in urls}, key=str))


class _StringListType(SettingType[tuple[str, ...]]):
    """A list of strings: separated by commas on the command line, a list in YAML."""

    def from_yaml(self, value: object) -> tuple[str, ...]:
        if not isinstance(value, list):
            raise ValueError(f"expected a list of strings, but got {value!r}")
        return tuple(_scalar_to_str(item) for item in value)

    def from_python(self, value: object) -> tuple[str, ...]:
        return (
            self.parse(value)
            if isinstance(value, str)
            else self.from_yaml(list(_require_iterable(value)))
        )


class _StringSetType(_StringListType):
    """A list of strings like `_StringListType`, but sorted and without duplicates."""

    def from_yaml(self, value: object) -> tuple[str, ...]:
        return tuple(sorted(set(super().from_yaml(value))))


class _CommaSeparatedType(SettingType[tuple[str, ...]]):
    """A list of strings that is separated by commas in YAML, too."""

    def from_python(self, value: object) -> tuple[str, ...]:
        return self.parse(
            value
            if isinstance(value, str)
            else ",".join(map(_scalar_to_str, _require_iterable(value)))
        )


class _FeatureGatesType(SettingType[FeatureGates]):
    def __init__(self) -> None:
        super().__init__(parse_feature_gates, str)

    def from_python(self, value: object) -> FeatureGates:
        return value if isinstance(value, FeatureGates) else super().from_python(value)


def _to_int_or_none(value: object) -> int | None:
    """Return a whole number as an int, and None for any other value. Floats are accepted because
    Helm writes 8.589934592e+09 for 8589934592."""
    value = _unwrap_scalar(value)
    if isinstance(value, float) and value.is_integer():
        return int(value)
    return value if isinstance(value, int) and not isinstance(value, bool) else None


def _scalar_to_str(value: object) -> str:
    """Return a YAML value as a string. Raises ValueError if it is not a scalar."""
    if not isinstance(value, str | YamlScalar):
        raise ValueError(f"expected a string, but got {value!r}")
    return str(value)


def _unwrap_scalar(value: object) -> object:
    return value.value if isinstance(value, YamlScalar) else value


def _require_iterable(value: object) -> Iterable[object]:
    if not isinstance(value, Iterable) or isinstance(value, bytes):
        raise ValueError(f"expected a string or a list of strings, but got {value!r}")
    return value


def _join_with_commas(values: tuple[Any, ...]) -> str:
    return ",".join(map(str, values))


def format_go_duration(seconds: float) -> str:
    """Return a duration in Go's notation, such as ``1m30s``."""
    return durations.format_duration(round(seconds * durations.SECOND))


def _split_commas(text: str) -> tuple[str, ...]:
    return tuple(text.split(",")) if text else ()


def _split_sorted_unique(text: str) -> tuple[str, ...]:
    return tuple(sorted(set(_split_commas(text))))


def _parse_cors_origins(text: str) -> tuple[str, ...]:
    """Parse the origins of --cors: ``*``, or URLs."""
    return (text,) if text in ("", "*") else tuple(str(url) for url in parse_urls(text))


class ChoiceType(SettingType[str]):
    """A setting with a fixed set of allowed values."""

    def __init__(self, *choices: str) -> None:
        super().__init__(self._parse, str)
        self.choices = choices

    def _parse(self, text: str) -> str:
        if text not in self.choices:
            choices = ", ".join(filter(None, self.choices))
            raise ValueError(f'invalid value "{text}" (expected one of: {choices})')
        return text


class LogLevelType(ChoiceType):
    """A log level. Like zap, etcd's logger, it ignores case."""

    def _parse(self, text: str) -> str:
        level = text.lower()
        return super()._parse({"": "info", "warning": "warn"}.get(level, level))


class MultiChoiceType(ChoiceType):
    """A comma-separated list whose items come from a fixed set of allowed values."""

    def _parse(self, text: str) -> str:
        for item in text.split(","):
            super()._parse(item)
        return text


STRING: Final = SettingType[str](str, str)
BOOL: Final = _BoolType(parse_bool, lambda value: "true" if value else "false")
INT: Final = _IntType(-(1 << 63), (1 << 63) - 1)
UINT: Final = _IntType(0, (1 << 64) - 1)
UINT32: Final = _IntType(0, (1 << 32) - 1)
DURATION: Final = _DurationType()
URLS: Final = _UrlListType()
STRINGS: Final = _StringListType(_split_commas, _join_with_commas)
STRING_SET: Final = _StringSetType(_split_sorted_unique, _join_with_commas)
HOSTS: Final = _CommaSeparatedType(_split_sorted_unique, _join_with_commas)
ORIGINS: Final = _CommaSeparatedType(_parse_cors_origins, _join_with_commas)
GATES: Final = _FeatureGatesType()
