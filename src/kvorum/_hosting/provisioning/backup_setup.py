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
from pathlib import Path
from typing import Any, Final, NamedTuple

from kvorum._common.private_files import read_text_or_empty, write_private_file
from kvorum._hosting.provisioning.backup_credentials import (
    choose_credentials,
    describe_credentials,
    describe_temporary_login,
    load_credentials,
    save_credentials,
    use_credentials,
)
from kvorum._hosting.provisioning.errors import SetupError
from kvorum._hosting.provisioning.member_certificate import load_ca
from kvorum._hosting.provisioning.member_dir import MemberDir
from kvorum._member.config import ConfigError, ServerConfig
from kvorum._member.config.yaml_file import parse_config

BACKUPS_OFF: Final = "off"
"""The value of ``--backup-to`` that disables backups."""
_URL_SETTING: Final = "backup-to"
PROTECTION_SETTINGS: Final = ("backup-recipient", "backup-keep")
_INHERITED_SETTINGS: Final = (_URL_SETTING, "backup-full", *PROTECTION_SETTINGS)
"""The settings that new members inherit. The signing key is excluded because it is a file on one
machine: see `add_signing_key`."""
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
    if there is none. Raises SetupError and OSError."""
    path = member_dir.staged_backup_file
    if not os.path.exists(path):
        path = member_dir.config_file
    values = _parse_settings(read_text_or_empty(path), path)
    if not values.get(_URL_SETTING):
        return BackupSetup({}, {})
    settings: dict[str, Any] = {
        name: values[name] for name in _INHERITED_SETTINGS if name in values
    }
    return BackupSetup(settings, load_credentials(member_dir))


def _parse_settings(text: str, path: str) -> dict[str, Any]:
    """Read a configuration file as the member does. Raises SetupError."""
    try:
        parsed = parse_config(text.encode(), path)
    except ConfigError as error:
        raise SetupError(str(error)) from None
    # The member reads these as text, even if they look like something else, as off does.
    return parsed.as_written() | {
        name: value for name, value in parsed.values.items() if isinstance(value, str)
    }


def stage_backup_config(member_dir: MemberDir, config: BackupSetup) -> None:
    """Store the cluster's backup configuration until `save_backup_config` writes it to the
    configuration file."""
    if config.url:
        save_credentials(member_dir, config.variables)
        # The member follows the archive's record. As a flag that nobody has passed here, the
        # recipient would return after it was replaced, and "off" would end a later encryption.
        settings = dict(config.settings)
        settings.pop("backup-recipient", None)
        write_private_file(member_dir.staged_backup_file, json.dumps(settings, ensure_ascii=False))


def add_signing_key(member_dir: MemberDir, config: ServerConfig) -> ServerConfig:
    """Return the settings with a key for the backups, unless they name one. All machines derive
    the same key from the CA's or, without TLS, from their password. Raises OSError."""
    if not config.backup_to or config.backup_signing_key:
        return config
    from kvorum._operations.backup.signing import SigningKey

    ca, access = load_ca(member_dir), member_dir.load_access()
    # Without the secret, the file from the last start applies.
    if secret := ca.key.strip() if ca.certificate else access and access.password:
        key = SigningKey.from_secret(secret).encode().decode()
        if key != read_text_or_empty(member_dir.signing_key_file):
            write_private_file(member_dir.signing_key_file, key)
    return replace(config, backup_signing_key=member_dir.signing_key_file)


def resolve_backup_config(
    member_dir: MemberDir, url: str, settings: Mapping[str, str] = {}
) -> BackupSetup:
    """Return the configuration for ``url``, the value of ``--backup-to`` (empty if omitted), and
    the ``settings`` from the other flags. Nothing is written. Raises SetupError if the member could
    not start with it, or if a new archive does not respond."""
    previous = load_backup_config(member_dir)
    if settings and (url or previous.url) in ("", BACKUPS_OFF):
        raise SetupError(f"--{min(settings)} has no effect without --backup-to URL.")
    if url == BACKUPS_OFF:
        return BackupSetup({}, {})
    config = previous
    if url:
        variables = choose_credentials(url, previous.variables, is_same_archive=url == previous.url)
        config = BackupSetup(previous.settings | {_URL_SETTING: url}, variables)
    config = config._replace(settings={**config.settings, **settings})
    if config.url:
        # An archive that is down must not prevent a restart, or the replacement of a member.
        _validate_backup_config(config, connect=config.url != previous.url)
    return config


def _validate_backup_config(config: BackupSetup, *, connect: bool) -> None:
    # Imported here because these modules load slowly, and only members with backups need them.
    import asyncio

    from kvorum._common.redact import redact_text
    from kvorum._operations.backup.archive import Archive
    from kvorum._operations.backup.config import check_flags
    from kvorum._operations.backup.errors import BackupError
    from kvorum._operations.backup.protection import ProtectionFlags

    use_credentials(config.variables)
    try:
        recipient, keep = (str(config.settings.get(name) or "") for name in PROTECTION_SETTINGS)
        check_flags(ProtectionFlags(recipient, keep))
        archive = Archive(config.url, create=True)
        if connect:
            asyncio.run(asyncio.wait_for(archive.list_cluster_ids(), _ARCHIVE_TIMEOUT_SECONDS))
    except (BackupError, TimeoutError) as error:
        reason = redact_text(str(error) or f"{config.url} is not responding").rstrip(".")
        raise SetupError(
            f"Cannot set up backups: {reason}. Fix this, then run the command again. To start this"
            f" member without backups, use --backup-to {BACKUPS_OFF}."
        ) from None


def inherit_retention(member_dir: MemberDir, config: BackupSetup) -> BackupSetup:
    """Add the retention of a restored member's ancestor, unless a flag has replaced it. The
    recipient stays out of the file, from which it would return after it was replaced."""
    from kvorum._operations.backup.origin import load_origin

    restored = load_origin(Path(member_dir.data_dir, "member")).restored
    inherited = {"backup-keep": restored.retention.value} if restored.retention.number else {}
    return config._replace(settings=inherited | config.settings) if config.url else config


def save_backup_config(
    member_dir: MemberDir, config: BackupSetup, print_line: Callable[[str], None]
) -> None:
    """Write the backup configuration to the member's files, preserving other settings and
    comments."""
    import yaml

    has_new_credentials = config.variables != load_credentials(member_dir)
    text = read_text_or_empty(member_dir.config_file)
    current = _parse_settings(text, member_dir.config_file)
    changed = {name: value for name, value in config.settings.items() if current.get(name) != value}
    # The other backup settings are an error without an archive.
    pattern = "|".join(changed) if config.url else "backup-[a-z-]+"
    edited = re.sub(rf"(?mi)^(?:{pattern}):.*\n?", "", text) if pattern else text
    if changed:
        edited = f"{edited.rstrip()}\n{yaml.safe_dump(changed, sort_keys=False, width=1000)}"
    _check_edit(edited, config, member_dir.config_file)
    save_credentials(member_dir, config.variables)
    if edited != text:
        write_private_file(member_dir.config_file, edited)
    if edited != text or has_new_credentials:
        print_line(_describe_backup_config(member_dir, config))
    elif config.url and (note := describe_temporary_login(config.url)):
        print_line(note)
    with suppress(FileNotFoundError):
        os.unlink(member_dir.staged_backup_file)


def _check_edit(text: str, config: BackupSetup, path: str) -> None:
    """Raise SetupError unless the member would find these settings. Lines cannot be added to JSON,
    for example, and are ignored in a second document."""
    with suppress(SetupError):
        values = _parse_settings(text, path)
        has_all = all(values.get(name) == value for name, value in config.settings.items())
        if has_all and (values.get(_URL_SETTING) or "") == config.url:
            return
    raise SetupError(
        f"Cannot change the backup settings, because {path} is not a single YAML document with one"
        " setting per line. Change them in that file, then run this command without their flags."
    )


def _describe_backup_config(member_dir: MemberDir, config: BackupSetup) -> str:
    from kvorum._common.redact import redact_text

    if not config.url:
        return "This member no longer takes backups."
    text = f"Backups go to {redact_text(config.url)}."
    if (recipient := config.settings.get("backup-recipient")) and recipient != BACKUPS_OFF:
        text += f" They are encrypted for {recipient}."
    if "backup-keep" in config.settings:
        text += f" They are kept for {config.settings['backup-keep'] or 'an unlimited time'}."
    if config.url.startswith("file://"):
        text += " All members need access to this directory, for example on a network share."
    if note := describe_credentials(member_dir, config.url, config.variables):
        text += f" {note}"
    return f"{text} To check the backups, run: kvorumctl backup list"
