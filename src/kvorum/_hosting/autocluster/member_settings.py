"""Combines the generated settings of a member with those of ``kvorum up --config-file``."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from kvorum._hosting.provisioning.errors import SetupError
from kvorum._member.config import ConfigError
from kvorum._member.config.yaml_file import read_config_file
from kvorum._wire.net.urls import URL, parse_url

_RESERVED_PREFIXES: Final = (
    *("name", "data-dir", "wal-dir", "initial-cluster", "initial-advertise", "advertise-"),
    *("listen-peer", "listen-admin", "peer-", "discovery", "force-new-cluster", "admin-"),
    *("backup-to", "backup-signing-key", "backup-recipient", "listen-client-http"),
)
"""Settings that the nodes decide on, or with which they could not restore or forward."""


def read_overrides(path: str) -> dict[str, Any]:
    """Return the contents of a configuration file. Raises `SetupError`."""
    try:
        parsed = read_config_file(path)
    except ConfigError as error:
        raise SetupError(str(error)) from None
    if parsed.unknown_keys:
        raise SetupError(f"{path}: unknown setting {parsed.unknown_keys[0]}")
    if reserved := [key for key in parsed.keys if key.startswith(_RESERVED_PREFIXES)]:
        raise SetupError(f"{path}: {reserved[0]} cannot be set together with --instances")
    urls = parsed.values.get("listen-client-urls", ())
    is_needed = {"listen-client-urls", "client-transport-security"}.intersection(parsed.keys)
    if is_needed and (len(urls) != 1 or urls[0].is_unix):
        raise SetupError(
            f"{path}: listen-client-urls must be one URL with a port, for applications"
        )
    overrides = parsed.as_written()
    if urls:
        overrides["listen-client-urls"] = str(urls[0])
    if outputs := parsed.values.get("log-outputs"):
        # The member's process only inherits the standard error.
        overrides["log-outputs"] = ["stderr" if name == "stdout" else name for name in outputs]
    return overrides


def get_application_url(overrides: Mapping[str, Any]) -> URL | None:
    """Return the applications' own listener, if they have one."""
    url = overrides.get("listen-client-urls")
    return parse_url(url) if url else None


def apply_overrides(settings: Mapping[str, Any], overrides: Mapping[str, Any]) -> dict[str, Any]:
    """If applications have their own listener, the nodes keep theirs, with the cluster's CA."""
    result = dict(settings)
    if get_application_url(overrides):
        result["listen-admin-urls"] = result.pop("listen-client-urls")
        del result["client-transport-security"]
    if "log-outputs" in overrides:
        result["enable-log-rotation"] = False  # it requires a file
    return result | dict(overrides)
