"""Declares settings. Each is a field of `ServerConfig` with a flag, a YAML key and a help text."""

from __future__ import annotations

from dataclasses import dataclass, field, fields
from typing import Any, Final, NamedTuple, TypeVar, dataclass_transform

from kvorum._member.config.value_types import (
    BOOL,
    DURATION,
    GATES,
    INT,
    STRING,
    STRINGS,
    URLS,
    SettingType,
)

T = TypeVar("T")

_TLS_KEYS: Final = (
    "cert-file key-file client-cert-auth client-cert-file client-key-file trusted-ca-file auto-tls"
)
_DISCOVERY_CLIENT: Final = "discovery-config.client"
_YAML_GROUPS: Final = (
    ("client-transport-security", "", _TLS_KEYS),
    ("client-transport-security", "client-", "skip-client-san-verification"),
    ("client-transport-security", "client-cert-", "allowed-cn allowed-hostname"),
    ("peer-transport-security", "peer-", f"{_TLS_KEYS} skip-client-san-verification"),
    ("peer-transport-security", "peer-cert-", "allowed-cn allowed-hostname"),
    ("discovery-config", "discovery-", "token"),
    (_DISCOVERY_CLIENT, "discovery-", "endpoints dial-timeout request-timeout keepalive-time"),
    (_DISCOVERY_CLIENT, "discovery-", "keepalive-timeout max-request-bytes max-recv-bytes"),
    (f"{_DISCOVERY_CLIENT}.secure", "discovery-", "insecure-transport insecure-skip-tls-verify"),
    (f"{_DISCOVERY_CLIENT}.secure", "discovery-", "cert key cacert server-name"),
    (f"{_DISCOVERY_CLIENT}.auth", "discovery-", "password"),
    (f"{_DISCOVERY_CLIENT}.auth", "discovery-auth-", "token"),
    ("socket-options", "socket-", "reuse-port reuse-address"),
)
"""The nested keys of etcd's configuration file. Each row has the path of a group, the prefix that
turns its keys into the names of settings, and the keys. All other keys are names of settings."""
_NESTED_YAML_PATHS: Final = {
    "discovery-user": f"{_DISCOVERY_CLIENT}.auth.username",
    **{
        prefix + key: f"{group}.{key}"
        for group, prefix, keys in _YAML_GROUPS
        for key in keys.split()
    },
}

_TYPES_BY_ANNOTATION: Final[dict[str, SettingType[Any]]] = {
    "FeatureGates": GATES,
    "bool": BOOL,
    "float": DURATION,
    "int": INT,
    "str": STRING,
    "tuple[URL, ...]": URLS,
    "tuple[str, ...]": STRINGS,
}
"""The kind of a setting by the type of its field. The types are strings because the modules that
declare settings import ``annotations`` from ``__future__``."""


class SettingSpec(NamedTuple):
    """A setting, as flags, environment variables, configuration files and the help text use it."""

    name: str
    """The name on the command line, without its dashes."""
    attribute: str
    """The name of the field in `ServerConfig`."""
    kind: SettingType[Any]
    default: Any
    section: str
    """Its heading in the help text."""
    text: str
    """Its description in the help text."""
    yaml_path: str
    """The dotted path of its key in a configuration file; empty if it has none."""
    is_flag: bool
    deprecated: str
    """The warning when the setting is used; empty if it is not deprecated."""
    zero_is_default: bool
    """Whether 0 or an empty value means the default, as in etcd."""
    effective: str
    """The default to show in the help text, if it depends on other settings."""


def flag_to_env_name(name: str) -> str:
    return "ETCD_" + name.upper().replace("-", "_")


def setting(
    default: T,
    text: str,
    *,
    kind: SettingType[T] | None = None,
    in_file: bool = True,
    flag: bool = True,
    deprecated: str = "",
    zero_is_default: bool = False,
    effective: str = "",
) -> T:
    """Declare a setting. ``kind`` is required if it does not follow from the field's type.
    ``in_file`` and ``flag`` are False if etcd has no key in the file, or no flag. The result is a
    dataclass field, whose metadata contains the rest of a `SettingSpec`."""
    properties = {
        "kind": kind,
        "text": text,
        "in_file": in_file,
        "flag": flag,
        "deprecated": deprecated,
        "zero_is_default": zero_is_default,
        "effective": effective,
    }
    return field(default=default, metadata=properties)


@dataclass_transform(frozen_default=True)
def settings_section(settings: type[T]) -> type[T]:
    """Turn a class into one whose fields are settings.

    This creates a dataclass without generated methods. Generating them for a hundred fields would
    take longer than everything else that a start does with its settings. `ServerConfig` defines its
    own methods.
    """
    return dataclass(init=False, repr=False, eq=False)(settings)


def list_section_settings(section: type) -> list[SettingSpec]:
    """Return the settings that a section's class declares, in order."""
    specs = []
    for declared in fields(section):
        name = declared.name.replace("_", "-")
        properties = dict(declared.metadata)
        in_file = properties.pop("in_file")
        specs.append(
            SettingSpec(
                name=name,
                attribute=declared.name,
                kind=properties.pop("kind") or _TYPES_BY_ANNOTATION[str(declared.type)],
                default=declared.default,
                section=section.SECTION,  # type: ignore[attr-defined] # every section has it
                yaml_path=_NESTED_YAML_PATHS.get(name, name) if in_file else "",
                is_flag=properties.pop("flag"),
                **properties,
            )
        )
    return specs
