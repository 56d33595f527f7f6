"""Makes the paths in a member's settings absolute.

A member opens files for as long as it runs, and the application that embeds it may change its
working directory at any time.
"""

from __future__ import annotations

import os
import re
from dataclasses import replace
from typing import Any, Final

from kvorum._member.config.server_config import ServerConfig, all_settings
from kvorum._wire.net.urls import URL

_PATH_SUFFIXES: Final = ("_dir", "_file")
_OTHER_PATH_SETTINGS: Final = (
    "discovery_cert",
    "discovery_key",
    "discovery_cacert",
    "backup_signing_key",
)
_NON_FILE_OUTPUTS: Final = ("default", "stderr", "stdout", "systemd/journal")
"""The log outputs that are not files."""
_JWT_KEY_OPTION: Final = re.compile(r"(,(?:pub|priv)-key=)([^,]+)")
_SOCKET_URL_SETTINGS: Final = (
    "listen_client_urls",
    "listen_client_http_urls",
    "listen_metrics_urls",
)
"""Advertised URLs and peer URLs stay as they are, because other members compare them."""


def with_absolute_paths(config: ServerConfig) -> ServerConfig:
    """Return the settings with all paths resolved against the current working directory."""
    changes: dict[str, Any] = {
        name: make_path_absolute(getattr(config, name))
        for name in (setting.attribute for setting in all_settings())
        if name.endswith(_PATH_SUFFIXES) or name in _OTHER_PATH_SETTINGS
    }
    changes["log_outputs"] = tuple(
        output if output in _NON_FILE_OUTPUTS else make_path_absolute(output)
        for output in config.log_outputs
    )
    changes["auth_token"] = _JWT_KEY_OPTION.sub(
        lambda option: option[1] + make_path_absolute(option[2]), config.auth_token
    )
    for name in _SOCKET_URL_SETTINGS:
        changes[name] = tuple(
            URL(url.scheme, "", make_path_absolute(url.socket_path)) if url.is_unix else url
            for url in getattr(config, name)
        )
    return replace(config, **changes)


def make_path_absolute(path: str) -> str:
    """Return an absolute path. Unlike `os.path.abspath`, this keeps "..", whose meaning depends on
    symbolic links."""
    return os.path.join(os.getcwd(), path) if path and not os.path.isabs(path) else path
