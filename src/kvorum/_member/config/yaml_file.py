"""Reads a configuration file: YAML or JSON with etcd's keys, some of which are nested."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final, NamedTuple

from kvorum._member.config.errors import ConfigError
from kvorum._member.config.server_config import all_settings
from kvorum._member.config.setting_spec import SettingSpec
from kvorum._member.config.value_types import STRING, YamlScalar

MAX_FILE_BYTES: Final = 1 << 20
"""The maximum size of a configuration file, in bytes. etcd's sample file with all keys has 6000."""


class ParsedConfigFile(NamedTuple):
    """The contents of a configuration file."""

    values: dict[str, Any]
    """The values by the names of their settings."""
    keys: list[str]
    """The top-level keys, in lower case."""
    unknown_keys: list[str]
    """Unknown keys, as dotted paths. etcd ignores them without a warning."""
    document: dict[Any, Any]

    def as_written(self) -> dict[str, Any]:
        """Return everything in a form that can be written to another file. Keys are lowercase."""
        plain: dict[str, Any] = _to_plain_values(self.document)
        return plain


def read_config_file(path: str) -> ParsedConfigFile:
    """Read a configuration file. Raises ConfigError if it cannot be read, is not a YAML mapping, or
    contains an invalid value."""
    try:
        with open(path, "rb") as file:
            data = file.read(MAX_FILE_BYTES + 1)
    except OSError as error:
        raise ConfigError(f"open {path}: {(error.strerror or str(error)).lower()}") from None
    if len(data) > MAX_FILE_BYTES:
        raise ConfigError(
            f"{path} is too large: configuration files have at most {MAX_FILE_BYTES} bytes"
        )
    return parse_config(data, path)


def parse_config(data: bytes, path: str) -> ParsedConfigFile:
    """Parse the contents of a configuration file. ``path`` is only used in errors. Raises
    ConfigError."""
    # Imported here because it is only needed with a configuration file.
    import yaml

    from kvorum._member.config.go_yaml import load_first_yaml_document

    try:
        document = load_first_yaml_document(data)
    except yaml.reader.ReaderError as error:
        raise ConfigError(
            f"{path} is not UTF-8 text (byte {error.position}: {error.reason}). If it is UTF-16,"
            " save it as UTF-8"
        ) from None
    except (yaml.YAMLError, ValueError) as error:
        raise ConfigError(f"error converting YAML to JSON: {path}: {error}") from None
    if document is None:
        return ParsedConfigFile({}, [], [], {})
    if not isinstance(document, dict):
        raise ConfigError(f"{path}: expected key-value pairs")
    # In lower case, because etcd reads the file with Go's JSON library, which ignores the case of
    # keys.
    settings = {
        setting.yaml_path.lower(): setting for setting in all_settings() if setting.yaml_path
    }
    parents = {parent for key in settings for parent in _iter_parent_keys(key)}
    values: dict[str, Any] = {}
    unknown: list[str] = []
    for key, value in _flatten_nested_keys(document, parents, ""):
        setting = settings.get(key.lower())
        if setting is None:
            unknown.append(key)
        elif value is not None and not (value == "" and setting.kind is not STRING):
            # An empty value means the default, unless the setting is a string.
            values[setting.name] = _convert_yaml_value(setting, value, path)
    return ParsedConfigFile(values, [str(key).lower() for key in document], unknown, document)


def _to_plain_values(value: Any) -> Any:
    if isinstance(value, YamlScalar):
        return value.value
    if isinstance(value, dict):
        return {str(key).lower(): _to_plain_values(item) for key, item in value.items()}
    return list(map(_to_plain_values, value)) if isinstance(value, list) else value


def _iter_parent_keys(key: str) -> Iterator[str]:
    """Return the parents of a dotted key: ``a`` and ``a.b`` for ``a.b.c``."""
    parts = key.split(".")
    for end in range(1, len(parts)):
        yield ".".join(parts[:end])


def _flatten_nested_keys(
    document: Mapping[Any, Any], parents: set[str], prefix: str
) -> Iterator[tuple[str, Any]]:
    """Return the values with their dotted paths: ``{a: {b: 1}}`` becomes ``a.b`` and 1 if ``a`` is
    one of the ``parents``."""
    for key, value in document.items():
        path = f"{prefix}{key}"
        if path.lower() not in parents:
            yield path, value
        elif isinstance(value, dict):
            yield from _flatten_nested_keys(value, parents, f"{path}.")
        elif value is not None:
            raise ConfigError(f"invalid {path}: expected key-value pairs")


def _convert_yaml_value(setting: SettingSpec, value: object, path: str) -> Any:
    try:
        return setting.kind.from_yaml(value)
    except ValueError as error:
        raise ConfigError(f"{path}: {setting.yaml_path}: {error}") from None
