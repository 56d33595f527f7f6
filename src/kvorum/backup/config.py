"""A member's backup settings."""

from __future__ import annotations

from pathlib import Path
from typing import Final, NamedTuple

from kvorum.backup.archive import Archive
from kvorum.backup.errors import BackupError
from kvorum.backup.retention import parse_retention_policy
from kvorum.backup.scheduler import BackupSchedule
from kvorum.backup.signing import SigningKey
from kvorum.config import ConfigError, ServerConfig

SPOOL_DIRECTORY: Final = "backup"
"""Name of the directory, inside the data directory, for files waiting to be uploaded."""


class BackupConfig(NamedTuple):
    """Where and when to take backups."""

    archive: Archive
    schedule: BackupSchedule

    @classmethod
    def from_server_config(cls, config: ServerConfig) -> BackupConfig:
        """Return the settings of a member. Raises ConfigError if they are invalid."""
        try:
            retention = parse_retention_policy(config.backup_keep)
        except ValueError as error:
            raise ConfigError(f"--backup-keep: {error}") from None
        try:
            archive = Archive(config.backup_to, recipient=config.backup_recipient, create=True)
        except BackupError as error:
            raise ConfigError(f"--backup-to: {error}") from None
        try:
            if config.backup_signing_key:
                archive.signer = SigningKey.load(Path(config.backup_signing_key))
        except BackupError as error:
            raise ConfigError(f"--backup-signing-key: {error}") from None
        schedule = BackupSchedule(config.backup_full, retention, verify=not config.backup_recipient)
        return cls(archive, schedule)
