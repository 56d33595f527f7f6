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
from typing import Any, Final, NamedTuple

from kvorum.commands.up.errors import Trouble
from kvorum.commands.up.home import Home, read, read_variables, write

OFF: Final = "off"
"""The value of ``--backup-to`` that disables backups."""
_TO: Final = "backup-to"
_SHARED: Final = (_TO, "backup-full", "backup-keep", "backup-recipient")
"""The settings that new members take over. The signing key is missing because it is a file on one
machine. Without it, a member creates its own."""
_VARIABLES: Final = {"s3": ("AWS_",), "gs": ("GOOGLE_",), "az": ("AZURE_",), "file": ()}
"""The prefixes of the environment variables for each kind of archive."""
_ANY: Final = ("AWS_", "AZURE_", "GOOGLE_")
_TEMPORARY: Final = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN")
"""Credentials with a session token expire within hours, so saving them would break the backups."""
_PATIENCE: Final = 20.0
"""Seconds to wait for the archive's first response."""


class Setup(NamedTuple):
    """A member's settings for backups, and the environment variables for its archive."""

    settings: dict[str, Any]
    variables: dict[str, str]

    @property
    def url(self) -> str:
        return str(self.settings.get(_TO) or "")


def saved(home: Home) -> Setup:
    """Return the setup that this machine has received while it joins, or else that of its member.
    It is empty if there is none, or if the configuration file is invalid."""
    import yaml

    values = None
    with suppress(yaml.YAMLError):
        values = yaml.safe_load(read(home.join_backups) or read(home.config))
    if not isinstance(values, dict) or not values.get(_TO):
        return Setup({}, {})
    settings = {name: values[name] for name in _SHARED if name in values}
    return Setup(settings, _saved_variables(home))


def receive(home: Home, setup: Setup) -> None:
    """Keep the cluster's setup until `apply` has written it to the configuration file."""
    if setup.url:
        _save_variables(home, setup.variables)
        write(home.join_backups, json.dumps(setup.settings))


def use_credentials(home: Home) -> None:
    """Add the archive's saved variables to the environment, which the sidecar inherits."""
    os.environ.update(_saved_variables(home))


def _saved_variables(home: Home) -> dict[str, str]:
    # The service's user can edit the file, and root may be running this command. So the file must
    # not be able to set variables such as PATH.
    found = read_variables(home.backup_variables)
    return {name: value for name, value in found.items() if name.startswith(_ANY)}


def choose(home: Home, url: str) -> Setup:
    """Return the setup for ``--backup-to``, which is empty if the flag was not given. Nothing is
    written. Raises Trouble if the member could not start with it, or a new archive does not
    respond."""
    before = saved(home)
    if url == OFF:
        return Setup({}, {})
    setup = before
    if url:
        given = _from_environment(url)
        # A shell that has only AWS_REGION must not delete the keys for the same archive.
        kept = before.variables if url == before.url or not given else {}
        setup = Setup(before.settings | {_TO: url}, kept | given)
    if setup.url:
        # An archive that is down must not prevent a restart, or the replacement of a member.
        _check(setup, connects=setup.url != before.url)
    return setup


def _from_environment(url: str) -> dict[str, str]:
    prefixes = _VARIABLES.get(url.partition("://")[0], _ANY)
    left_out = _TEMPORARY if "AWS_SESSION_TOKEN" in os.environ else ()
    return {
        # Only JSON keys have several lines, and they do not need the line breaks.
        name: value.replace("\n", " ")
        for name, value in sorted(os.environ.items())
        if name.startswith(prefixes) and name not in left_out
    }


def _check(setup: Setup, *, connects: bool) -> None:
    # Imported here because these modules load slowly, and only members with backups need them.
    import asyncio

    from kvorum.common.masking import without_secrets
    from kvorum.sidecar.backup.archive import Archive
    from kvorum.sidecar.backup.errors import BackupError

    os.environ.update(setup.variables)
    try:
        recipient = str(setup.settings.get("backup-recipient") or "")
        archive = Archive(setup.url, recipient=recipient, make=True)
        if connects:
            asyncio.run(asyncio.wait_for(archive.clusters(), _PATIENCE))
    except (BackupError, TimeoutError) as error:
        why = without_secrets(str(error) or f"{setup.url} is not responding").rstrip(".")
        raise Trouble(
            f"Cannot set up backups: {why}. Fix this, then run the command again. To start this"
            f" member without backups, use --backup-to {OFF}."
        ) from None


def apply(home: Home, setup: Setup, say: Callable[[str], None]) -> None:
    """Write a setup to the member's files, and keep the user's other settings and comments."""
    import yaml

    _save_variables(home, setup.variables)
    text = read(home.config)
    present = yaml.safe_load(text)
    changed = {name: value for name, value in setup.settings.items() if present.get(name) != value}
    # The other settings for backups are an error without an archive.
    names = "|".join(changed) if setup.url else "backup-[a-z-]+"
    edited = re.sub(rf"(?m)^(?:{names}):.*\n?", "", text) if names else text
    if changed:
        edited = f"{edited.rstrip()}\n{yaml.safe_dump(changed, sort_keys=False, width=1000)}"
    if edited != text:
        write(home.config, edited)
        say(_described(home, setup))
    with suppress(FileNotFoundError):
        os.unlink(home.join_backups)


def _described(home: Home, setup: Setup) -> str:
    from kvorum.common.masking import without_secrets

    if not setup.url:
        return "This member no longer takes backups."
    text = f"Backups go to {without_secrets(setup.url)}."
    if setup.url.startswith("file://"):
        text += " All members need access to this directory, for example on a network share."
    if setup.variables:
        text += (
            f" Saved {', '.join(setup.variables)} in {home.backup_variables}. Machines that join"
            " the cluster receive a copy."
        )
    return f"{text} To check the backups, run: kvorumctl backup list"


def _save_variables(home: Home, variables: Mapping[str, str]) -> None:
    if not variables:
        with suppress(FileNotFoundError):
            os.unlink(home.backup_variables)
    elif variables != read_variables(home.backup_variables):
        write(
            home.backup_variables, "".join(f"{name}={text}\n" for name, text in variables.items())
        )
