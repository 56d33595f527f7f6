"""Configures the log."""

from __future__ import annotations

from kvorum._common import log
from kvorum._member.config.errors import ConfigError
from kvorum._member.config.server_config import ServerConfig


def configure_logging(config: ServerConfig) -> None:
    """Configure the log according to the settings. Raises ConfigError if an output cannot be
    opened."""
    rotation = config.log_rotation_config_json if config.enable_log_rotation else None
    try:
        log.configure_logging(
            level=config.log_level,
            format=config.log_format,
            outputs=config.log_outputs,
            rotation=rotation,
        )
    except (OSError, ValueError) as error:
        raise ConfigError(f"cannot open log output: {error}") from None
