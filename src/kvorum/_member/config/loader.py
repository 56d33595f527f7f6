"""Creates a `ServerConfig` from a command line, environment variables or a configuration file."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from kvorum._member.config.environ import CONFIG_FILE_VARIABLE, read_environment
from kvorum._member.config.errors import ConfigError
from kvorum._member.config.flag_parser import ParsedCommandLine
from kvorum._member.config.resolve_defaults import DeferredLogEntry, ResolvedConfig, resolve_config
from kvorum._member.config.server_config import get_settings_by_flag


def load_config(
    args: list[str], environment: Mapping[str, str]
) -> ResolvedConfig | ParsedCommandLine:
    """Return the settings for a command line, or the command line itself if it asks for the help or
    the version.

    As in etcd, if a flag or a variable names a configuration file, all other flags and variables
    are ignored. Raises FlagError (exit code 2) or ConfigError (exit code 1).
    """
    command_line = ParsedCommandLine(args)
    if command_line.wants_help:
        return command_line
    # As in etcd, this is an error even with --version.
    if command_line.remaining_args:
        raise ConfigError(f'"{command_line.remaining_args[0]}" is not a valid flag')
    if command_line.wants_version:
        return command_line
    path = command_line.values.pop("config-file", "") or environment.get(CONFIG_FILE_VARIABLE, "")
    return (
        _load_from_file(path)
        if path
        else _load_from_flags_and_env(command_line.values, environment)
    )


def _load_from_file(path: str) -> ResolvedConfig:
    # Imported here because it is only needed with a configuration file.
    from kvorum._member.config.yaml_file import read_config_file

    config_file = read_config_file(path)
    attributes = {name.replace("-", "_"): value for name, value in config_file.values.items()}
    resolved = resolve_config(attributes | {"config_file": path}, frozenset(config_file.keys))
    loaded = DeferredLogEntry(
        "info",
        "loaded server configuration, other configuration command line flags and environment "
        "variables will be ignored if provided",
        {"path": path},
    )
    unknown = [
        DeferredLogEntry(
            "warn", "ignoring unknown key in configuration file", {"key": key, "path": path}
        )
        for key in config_file.unknown_keys
    ]
    return ResolvedConfig(resolved.config, [loaded, *unknown, *resolved.notices])


def _load_from_flags_and_env(
    flag_values: dict[str, Any], environment: Mapping[str, str]
) -> ResolvedConfig:
    from_environment, notices = read_environment(environment, flag_values)
    values = from_environment | flag_values
    explicit = frozenset(values)
    if "listen-client-urls" in values and "advertise-client-urls" not in values:
        # The default is the URL of the default listener, which does not exist now.
        values["advertise-client-urls"] = ()
    if values.get("discovery-srv-name") and "initial-cluster" not in values:
        values["initial-cluster"] = ""  # as `resolve_config` does for the other discovery flags
    attributes = {get_settings_by_flag()[name].attribute: value for name, value in values.items()}
    resolved = resolve_config(attributes, explicit)
    return ResolvedConfig(resolved.config, notices + resolved.notices)
