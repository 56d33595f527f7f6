"""Sets up the backups of a member that ``kvorum up`` created.

The settings are in the member's configuration file, and the archive's credentials in a file next
to it, so that the member has them however it is started. A machine that joins receives both with
the cluster's other secrets.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final, NamedTuple

from kvorum.config import ServerConfig
from kvorum.provisioning.errors import SetupError
from kvorum.provisioning.member_certificate import load_ca
from kvorum.provisioning.member_dir import (
    MemberDir,
    read_env_file_or_empty,
    read_text_or_empty,
    write_private_file,
)

BACKUPS_OFF: Final = "off"
"""The value of ``--backup-to`` that disables backups."""
_URL_SETTING: Final = "backup-to"
_INHERITED_SETTINGS: Final = (_URL_SETTING, "backup-full", "backup-keep", "backup-recipient")
"""The settings that new members inherit. The signing key is excluded because it is a file on one
machine: see `add_signing_key`."""
_ENV_PREFIXES_BY_SCHEME: Final = {
    "s3": ("AWS_",),
    "gs": ("GOOGLE_",),
    "az": ("AZURE_",),
    "file": (),
}
"""The prefixes of the environment variables for each kind of archive."""
_ALL_ENV_PREFIXES: Final = ("AWS_", "AZURE_", "GOOGLE_")
_SESSION_CREDENTIAL_VARIABLES: Final = (
    "AWS_ACCESS_KEY_ID",
    "AWS_SECRET_ACCESS_KEY",
    "AWS_SESSION_TOKEN",
)
"""Credentials with a session token expire within hours, so saving them would break the backups."""
_ARCHIVE_TIMEOUT_SECONDS: Final = 20.0
"""Seconds to wait for the archive's first response."""


class BackupSetup(NamedTuple):
    """A member's backup settings, and the environment variables for its archive."""

    settings: dict[str, Any]
    variables: dict[str, str]

    @property
    def url(self) -> str:
        return str(self.settings.get(_URL_SETTING) or "")


def load_backup_config(member_dir: MemberDir) -> BackupSetup:
    """Return the backup configuration staged during a join, or else the member's own. It is empty
    if there is none, or if the configuration file is invalid."""
    import yaml

    values = None
    with suppress(yaml.YAMLError):
        values = yaml.safe_load(
            read_text_or_empty(member_dir.staged_backup_file)
            or read_text_or_empty(member_dir.config_file)
        )
    if not isinstance(values, dict) or not values.get(_URL_SETTING):
        return BackupSetup({}, {})
    settings = {name: values[name] for name in _INHERITED_SETTINGS if name in values}
    return BackupSetup(settings, _load_backup_env(member_dir))


def stage_backup_config(member_dir: MemberDir, config: BackupSetup) -> None:
    """Store the cluster's backup configuration until `save_backup_config` writes it to the
    configuration file."""
    if config.url:
        _save_backup_env(member_dir, config.variables)
        write_private_file(member_dir.staged_backup_file, json.dumps(config.settings))


def export_backup_credentials(member_dir: MemberDir) -> None:
    """Add the archive's saved variables to the environment, which the sidecar inherits."""
    os.environ.update(_load_backup_env(member_dir))


def add_signing_key(member_dir: MemberDir, config: ServerConfig) -> ServerConfig:
    """Return the settings with a key for the backups, unless they name one. All machines derive
    the same key from the CA's or, without TLS, from their password. Raises OSError."""
    if not config.backup_to or config.backup_signing_key:
        return config
    from kvorum.backup.signing import SigningKey

    ca, access = load_ca(member_dir), member_dir.load_access()
    # Without the secret, the file from the last start applies.
    if secret := ca.key.strip() if ca.certificate else access and access.password:
        key = SigningKey.from_secret(secret).encode().decode()
        if key != read_text_or_empty(member_dir.signing_key_file):
            write_private_file(member_dir.signing_key_file, key)
    return replace(config, backup_signing_key=member_dir.signing_key_file)


def _load_backup_env(member_dir: MemberDir) -> dict[str, str]:
    # The service's user can edit the file, and root may be running this command. So the file must
    # not be able to set variables such as PATH.
    variables = read_env_file_or_empty(member_dir.backup_env_file)
    return {name: value for name, value in variables.items() if name.startswith(_ALL_ENV_PREFIXES)}


def resolve_backup_config(member_dir: MemberDir, url: str) -> BackupSetup:
    """Return the configuration for ``url``, the value of ``--backup-to`` (empty if omitted).
    Nothing is written. Raises SetupError if the member could not start with it, or if a new archive
    does not respond."""
    previous = load_backup_config(member_dir)
    if url == BACKUPS_OFF:
        return BackupSetup({}, {})
    config = previous
    if url:
        from_env = _read_credentials_from_env(url)
        # A shell that has only AWS_REGION must not delete the keys for the same archive.
        retained = previous.variables if url == previous.url or not from_env else {}
        config = BackupSetup(previous.settings | {_URL_SETTING: url}, retained | from_env)
    if config.url:
        # An archive that is down must not prevent a restart, or the replacement of a member.
        _validate_backup_config(config, connect=config.url != previous.url)
    return config


def _read_credentials_from_env(url: str) -> dict[str, str]:
    prefixes = _ENV_PREFIXES_BY_SCHEME.get(url.partition("://")[0], _ALL_ENV_PREFIXES)
    excluded = _SESSION_CREDENTIAL_VARIABLES if "AWS_SESSION_TOKEN" in os.environ else ()
    return {
        # Only JSON keys have several lines, and they do not need the line breaks.
        name: value.replace("\n", " ")
        for name, value in sorted(os.environ.items())
        if name.startswith(prefixes) and name not in excluded
    }


def _validate_backup_config(config: BackupSetup, *, connect: bool) -> None:
    # Imported here because these modules load slowly, and only members with backups need them.
    import asyncio

    from kvorum.backup.archive import Archive
    from kvorum.backup.errors import BackupError
    from kvorum.common.redact import redact_text

    os.environ.update(config.variables)
    try:
        recipient = str(config.settings.get("backup-recipient") or "")
        archive = Archive(config.url, recipient=recipient, create=True)
        if connect:
            asyncio.run(asyncio.wait_for(archive.list_cluster_ids(), _ARCHIVE_TIMEOUT_SECONDS))
    except (BackupError, TimeoutError) as error:
        reason = redact_text(str(error) or f"{config.url} is not responding").rstrip(".")
        raise SetupError(
            f"Cannot set up backups: {reason}. Fix this, then run the command again. To start this"
            f" member without backups, use --backup-to {BACKUPS_OFF}."
        ) from None


def save_backup_config(
    member_dir: MemberDir, config: BackupSetup, print_line: Callable[[str], None]
) -> None:
    """Write the backup configuration to the member's files, preserving other settings and
    comments."""
    import yaml

    _save_backup_env(member_dir, config.variables)
    text = read_text_or_empty(member_dir.config_file)
    current = yaml.safe_load(text)
    changed = {name: value for name, value in config.settings.items() if current.get(name) != value}
    # The other backup settings are an error without an archive.
    pattern = "|".join(changed) if config.url else "backup-[a-z-]+"
    edited = re.sub(rf"(?m)^(?:{pattern}):.*\n?", "", text) if pattern else text
    if changed:
        edited = f"{edited.rstrip()}\n{yaml.safe_dump(changed, sort_keys=False, width=1000)}"
    if edited != text:
        write_private_file(member_dir.config_file, edited)
        print_line(_describe_backup_config(member_dir, config))
    with suppress(FileNotFoundError):
        os.unlink(member_dir.staged_backup_file)


def _describe_backup_config(member_dir: MemberDir, config: BackupSetup) -> str:
    from kvorum.common.redact import redact_text

    if not config.url:
        return "This member no longer takes backups."
    text = f"Backups go to {redact_text(config.url)}."
    if config.url.startswith("file://"):
        text += " All members need access to this directory, for example on a network share."
    if config.variables:
        text += (
            f" Saved {', '.join(config.variables)} in {member_dir.backup_env_file}. Machines that"
            " join the cluster receive a copy."
        )
    return f"{text} To check the backups, run: kvorumctl backup list"


def _save_backup_env(member_dir: MemberDir, variables: Mapping[str, str]) -> None:
    if not variables:
        with suppress(FileNotFoundError):
            os.unlink(member_dir.backup_env_file)
    elif variables != read_env_file_or_empty(member_dir.backup_env_file):
        write_private_file(
            member_dir.backup_env_file,
            "".join(f"{name}={text}\n" for name, text in variables.items()),
        )
