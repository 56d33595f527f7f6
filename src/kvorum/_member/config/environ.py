"""Reads settings from environment variables. ETCD_SOME_FLAG sets the flag --some-flag."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from kvorum._common.redact import redact_setting
from kvorum._member.config.errors import ConfigError
from kvorum._member.config.flag_parser import IGNORED_FLAGS
from kvorum._member.config.resolve_defaults import DeferredLogEntry
from kvorum._member.config.server_config import get_settings_by_flag
from kvorum._member.config.setting_spec import flag_to_env_name

CONFIG_FILE_VARIABLE = flag_to_env_name("config-file")
VERSION_VARIABLE = flag_to_env_name("version")
ENV_PREFIX = "ETCD_"


def read_environment(
    environment: Mapping[str, str], on_command_line: Mapping[str, Any]
) -> tuple[dict[str, Any], list[DeferredLogEntry]]:
    """Return the values by flag name, and the log entries about the variables.

    Raises ConfigError for an invalid value and, as in etcd, if a variable and its flag are both
    set.
    """
    values: dict[str, Any] = {}
    notices: list[DeferredLogEntry] = []
    flags_by_variable = {
        flag_to_env_name(name): name for name in (*get_settings_by_flag(), *IGNORED_FLAGS)
    }
    shadowed = {flag_to_env_name(name) for name in on_command_line}
    for variable, text in sorted(environment.items()):
        if not variable.startswith(ENV_PREFIX) or variable == CONFIG_FILE_VARIABLE:
            continue
        if variable in shadowed:
            raise ConfigError(
                "conflicting environment variable is shadowed by corresponding command-line flag "
                f"(either unset environment variable or disable flag): {variable}"
            )
        if variable == VERSION_VARIABLE:
            fields = {"key": variable, "value": redact_setting(variable, text)}
            notices.append(
                DeferredLogEntry("warn", "cannot set special environment variable", fields)
            )
        elif text and variable in flags_by_variable:
            values |= _parse_env_value(flags_by_variable[variable], variable, text)
            fields = {"variable_name": variable, "variable_value": redact_setting(variable, text)}
            notices.append(
                DeferredLogEntry("info", "recognized and used environment variable", fields)
            )
        else:
            # As in etcd, this is also logged for empty variables.
            fields = {"environment_variable": f"{variable}={redact_setting(variable, text)}"}
            notices.append(DeferredLogEntry("warn", "unrecognized environment variable", fields))
    return values, notices


def _parse_env_value(name: str, variable: str, text: str) -> dict[str, Any]:
    if name in IGNORED_FLAGS:
        return {}
    try:
        return {name: get_settings_by_flag()[name].kind.parse(text)}
    except ValueError as error:
        raise ConfigError(f'invalid value "{text}" for {variable}: {error}') from None
