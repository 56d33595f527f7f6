"""The credentials for the archive of a member that ``kvorum up`` created.

They are in a file next to the member's configuration file, so that the member has them however it
is started.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

from kvorum.common.member_env_file import read_env_file_or_empty
from kvorum.common.private_files import write_private_file
from kvorum.provisioning.member_dir import MemberDir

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


def load_credentials(member_dir: MemberDir) -> dict[str, str]:
    # The service's user can edit the file, and root may be running this command. So the file must
    # not be able to set variables such as PATH.
    variables = read_env_file_or_empty(member_dir.backup_env_file)
    return {name: value for name, value in variables.items() if name.startswith(_ALL_ENV_PREFIXES)}


def export_backup_credentials(member_dir: MemberDir) -> None:
    """Add the archive's saved variables to the environment, which the sidecar inherits."""
    use_credentials(load_credentials(member_dir))


def use_credentials(variables: Mapping[str, str]) -> None:
    os.environ.update(variables)


def choose_credentials(
    url: str, saved: Mapping[str, str], *, is_same_archive: bool
) -> dict[str, str]:
    """Return the variables to save for the archive at ``url``."""
    from_env = _read_credentials_from_env(url)
    # A shell that has only AWS_REGION must not delete the keys for the same archive.
    retained = dict(saved) if is_same_archive or not from_env else {}
    return retained | from_env


def _read_credentials_from_env(url: str) -> dict[str, str]:
    prefixes = _ENV_PREFIXES_BY_SCHEME.get(url.partition("://")[0], _ALL_ENV_PREFIXES)
    excluded = _SESSION_CREDENTIAL_VARIABLES if "AWS_SESSION_TOKEN" in os.environ else ()
    return {
        # Only JSON keys have several lines, and they do not need the line breaks.
        name: value.replace("\n", " ")
        for name, value in sorted(os.environ.items())
        if name.startswith(prefixes) and name not in excluded
    }


def describe_credentials(member_dir: MemberDir, url: str, variables: Mapping[str, str]) -> str:
    """Return sentences about what was saved for the archive at ``url``; empty if nothing was."""
    if not variables:
        return ""
    return (
        f"Saved {', '.join(variables)} in {member_dir.backup_env_file}. Machines that join the"
        " cluster receive a copy."
    )


def save_credentials(member_dir: MemberDir, variables: Mapping[str, str]) -> None:
    if not variables:
        with suppress(FileNotFoundError):
            os.unlink(member_dir.backup_env_file)
    elif variables != read_env_file_or_empty(member_dir.backup_env_file):
        write_private_file(
            member_dir.backup_env_file,
            "".join(f"{name}={text}\n" for name, text in variables.items()),
        )
