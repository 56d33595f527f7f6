"""The credentials for the archive of a member that ``kvorum up`` created.

They are in a file next to the member's configuration file, so that the member has them however it
is started. Only the names in `kvorum._operations.backup.store_variables` are read from it: the
service's user can edit the file, and must not be able to set PATH for a command that root runs.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from contextlib import suppress

from kvorum._common.member_env_file import format_env_file, read_env_file_or_empty
from kvorum._common.private_files import write_private_file
from kvorum._hosting.provisioning.member_dir import MemberDir
from kvorum._operations.backup.store_variables import (
    PROVIDERS,
    list_replaced_names,
    list_temporary_in_environment,
    read_lasting_from_environment,
    select_lasting,
)


def load_credentials(member_dir: MemberDir) -> dict[str, str]:
    return select_lasting(read_env_file_or_empty(member_dir.backup_env_file))


def export_backup_credentials(member_dir: MemberDir) -> None:
    """Add the archive's saved variables to the environment, which the sidecar inherits."""
    use_credentials(load_credentials(member_dir))


def delete_unused_credentials(member_dir: MemberDir) -> list[str]:
    """Delete the variables that are never read from the file, because they may be the secrets of
    other services. Return their names. Raises OSError."""
    saved = read_env_file_or_empty(member_dir.backup_env_file)
    if unused := sorted(saved.keys() - select_lasting(saved).keys()):
        save_credentials(member_dir, saved)
    return unused


def use_credentials(variables: Mapping[str, str]) -> None:
    """Put these variables into the environment, in place of another login."""
    replaced = list_replaced_names(variables)
    for provider in PROVIDERS:
        # Keys without an endpoint are for the provider's own servers.
        if not variables.keys().isdisjoint(provider.keys):
            replaced.update(provider.endpoint)
    for name in replaced:
        os.environ.pop(name, None)
    os.environ.update(variables)


def choose_credentials(
    url: str, saved: Mapping[str, str], *, is_same_archive: bool
) -> dict[str, str]:
    """Return the variables to save for the archive at ``url``."""
    from_env = read_lasting_from_environment(url)
    if from_env and not is_same_archive:
        return from_env
    # A shell that has only AWS_REGION must not delete the keys for the same archive.
    replaced = list_replaced_names(from_env)
    retained = select_lasting(saved, url)
    return {name: value for name, value in retained.items() if name not in replaced} | from_env


def describe_credentials(member_dir: MemberDir, url: str, variables: Mapping[str, str]) -> str:
    """Return sentences about what was saved for the archive at ``url``, and what was not."""
    sentences = [describe_temporary_login(url)]
    if variables:
        sentences.append(
            f"Saved {', '.join(variables)} in {member_dir.backup_env_file}. Machines that join the"
            " cluster receive a copy."
        )
    return " ".join(filter(None, sentences))


def describe_temporary_login(url: str) -> str:
    """Return sentences about the login in the environment; empty unless it is temporary."""
    if not (names := list_temporary_in_environment(url)):
        return ""
    return (
        f"Did not save {', '.join(names)}, because this login expires or belongs to this"
        " environment. Without it, backups need a key that lasts, or the machine's role."
    )


def save_credentials(member_dir: MemberDir, variables: Mapping[str, str]) -> None:
    # Only JSON keys have several lines, and they do not need the line breaks.
    lasting = {
        name: re.sub(r"[\r\n]", " ", value).strip()
        for name, value in select_lasting(variables).items()
    }
    if not lasting:
        with suppress(FileNotFoundError):
            os.unlink(member_dir.backup_env_file)
    elif lasting != read_env_file_or_empty(member_dir.backup_env_file):
        write_private_file(member_dir.backup_env_file, format_env_file(lasting))
