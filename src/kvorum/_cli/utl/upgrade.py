"""``upgrade``, which converts a directory or an archive of an earlier release.

All clusters in a converted archive get the new key, which a restore then takes as ``--signed-by``.
If backups are signed with keys that the command was not given, its error names them. Version 1 has
no signatures, so add ``--unsigned`` to sign those backups only if you trust everyone who can write
to the archive. The originals are deleted once all copies have been read back, for which ``TMPDIR``
needs space for one full backup.
"""

from __future__ import annotations

import asyncio
import os
import sys
from pathlib import Path
from typing import Final

from kvorum._cli.framework.argparser import Invocation
from kvorum._cli.framework.errors import EXIT_BAD_ARGS, CommandError
from kvorum._cli.framework.progress_bar import erase_progress, show_progress
from kvorum._common.stdio import escape_for_terminal
from kvorum._hosting.upgrade.errors import UpgradeError

_ARCHIVE_FLAGS: Final = ("drop-signatures", "secret-file", "signed-by", "signing-key", "unsigned")
_CLUSTER_PATTERN: Final = "[0-9a-f]" * 16
"""The directories in an archive."""


def run_upgrade(invocation: Invocation) -> int:
    if len(invocation.args) != 1:
        raise CommandError("upgrade requires one directory, or an archive's URL", EXIT_BAD_ARGS)
    [location] = invocation.args
    try:
        with show_progress("Looking for earlier formats"):
            if "://" in location:
                _upgrade_archive(location, invocation)
            else:
                _upgrade_directory(Path(location), invocation)
    except (UpgradeError, OSError) as error:
        raise CommandError(str(error)) from None
    return 0


def _report(text: str) -> None:
    erase_progress()
    sys.stdout.write(f"{escape_for_terminal(text)}\n")


def _upgrade_directory(path: Path, invocation: Invocation) -> None:
    from kvorum._hosting.upgrade.directories import upgrade_directory

    if any(invocation[flag] for flag in _ARCHIVE_FLAGS) or any(path.glob(_CLUSTER_PATTERN)):
        raise CommandError(f"for an archive, pass its URL: file://{path.absolute()}", EXIT_BAD_ARGS)
    upgrade_directory(path, _report)


def _upgrade_archive(url: str, invocation: Invocation) -> None:
    from kvorum._cli.framework.backup_archives import (
        load_secrets,
        parse_keys,
        translate_backup_errors,
    )
    from kvorum._hosting.upgrade.archives.conversion import upgrade_archive
    from kvorum._hosting.upgrade.archives.inventory import SignatureOptions
    from kvorum._operations.backup.archive import Archive
    from kvorum._operations.backup.signing import SigningKey, is_public_key

    with translate_backup_errors():
        archive, signers = Archive(url), load_secrets(invocation)
        secret_keys = [one.public_key for one in signers]
        if path := invocation["signing-key"]:
            signers.insert(0, SigningKey.load(Path(path)))
        if url.startswith("file://"):
            _check_owner(Path(url.removeprefix("file://")))
        keys = [*filter(is_public_key, parse_keys(invocation)), *(s.public_key for s in signers)]
        drops_signatures = invocation["drop-signatures"]
        signer = signers[0] if signers and not drops_signatures else None
        options = SignatureOptions(
            signer, keys, invocation["unsigned"], drops_signatures, secret_keys
        )
        asyncio.run(upgrade_archive(archive, options, _report))


def _check_owner(directory: Path) -> None:
    """Members could not use the directories that another user adds."""
    for cluster in directory.glob(_CLUSTER_PATTERN):
        if (owner := cluster.stat().st_uid) != os.geteuid():
            raise CommandError(f"{cluster} belongs to user {owner}: run this command as that user")
