"""A member's backup settings."""

from __future__ import annotations

from pathlib import Path
from typing import Final, NamedTuple

from kvorum._member.config import ConfigError, ServerConfig
from kvorum._operations.backup.archive import Archive
from kvorum._operations.backup.compression_encryption import validate_age_recipient
from kvorum._operations.backup.errors import BackupError
from kvorum._operations.backup.protection import NOT_ENCRYPTED, ProtectionFlags
from kvorum._operations.backup.retention import parse_retention_policy
from kvorum._operations.backup.signing import SigningKey

SPOOL_DIRECTORY: Final = "backup"
"""Name of the directory, inside the data directory, for files waiting to be uploaded."""


class BackupConfig(NamedTuple):
    """Where to store backups, and how to protect them."""

    archive: Archive
    flags: ProtectionFlags

    @classmethod
    def from_server_config(cls, config: ServerConfig) -> BackupConfig:
        """Return the settings of a member. Raises ConfigError if they are invalid."""
        retention = config.backup_keep if "backup-keep" in config.explicit else None
        try:
            flags = check_flags(ProtectionFlags(config.backup_recipient, retention))
        except BackupError as error:
            raise ConfigError(str(error)) from None
        try:
            archive = Archive(config.backup_to, create=True)
        except BackupError as error:
            raise ConfigError(f"--backup-to: {error}") from None
        try:
            if config.backup_signing_key:
                archive.signer = SigningKey.load(Path(config.backup_signing_key))
        except BackupError as error:
            raise ConfigError(f"--backup-signing-key: {error}") from None
        if archive.signer and archive.signer.age_key:
            archive.private_keys = [archive.signer.age_key]
        return cls(archive, flags)


def check_flags(flags: ProtectionFlags, prefix: str = "--backup-") -> ProtectionFlags:
    """Raises BackupError. ``prefix`` is the start of the flags' names."""
    try:
        parse_retention_policy(flags.retention or "")
    except ValueError as error:
        raise BackupError(f"{prefix}keep: {error}") from None
    try:
        if flags.recipient not in ("", NOT_ENCRYPTED):
            validate_age_recipient(flags.recipient)
    except BackupError as error:
        raise BackupError(f"{prefix}recipient: {error}") from None
    return flags
