"""Helpers for commands that read a backup archive."""

from __future__ import annotations

import asyncio
import re
import shutil
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime
from pathlib import Path

from kvorum._cli.framework.argparser import Invocation
from kvorum._cli.framework.errors import EXIT_BAD_ARGS, CommandError
from kvorum._cli.framework.progress_bar import erase_progress, show_progress
from kvorum._common.stdio import escape_for_terminal
from kvorum._operations.backup.advice import Caller
from kvorum._operations.backup.archive import Archive
from kvorum._operations.backup.errors import ArchiveAccessError, BackupError
from kvorum._operations.backup.history import Pin
from kvorum._operations.backup.merged_view import MergedBackupView
from kvorum._operations.backup.restore_point import RestorePoint, RestoreRequest, find_restore_point
from kvorum._operations.backup.restore_time import parse_revision_or_time
from kvorum._operations.backup.signing import ANY_KEY, NO_KEY, SigningKey, is_public_key
from kvorum._wire.bolt.errors import BoltError


def parse_request(invocation: Invocation, at: str = "") -> RestoreRequest:
    """Parse `ARCHIVE_FLAGS`, and the value of ``--at``. Raises BackupError and `CommandError`."""
    signers = load_secrets(invocation)
    keys = parse_keys(invocation) + [signer.public_key for signer in signers]
    request = RestoreRequest(Caller.TOOL, set(keys), *parse_line(invocation["cluster-id"]))
    request = request._replace(private_keys=[signer.age_key for signer in signers])
    if match := re.fullmatch(r"(\d+)\.(\d+)(\.newest)?", at, re.ASCII):  # see `format_point`
        at, request = match[1], request._replace(pin=Pin(int(match[2]), bool(match[3])))
    return request._replace(at=parse_revision_or_time(at, datetime.now(UTC)) if at else None)


def format_point(point: RestorePoint) -> str:
    """Return an ``--at`` with which other machines read the same backups. A revision alone is not
    enough, because leases and users change without one."""
    return f"{point.revision}.{point.sequence}{'.newest' if point.is_newest else ''}"


async def find_point(
    url: str, identity: str, request: RestoreRequest, directory: Path
) -> RestorePoint:
    """Like `find_restore_point`, but say what the user should know. Raises BackupError."""
    archive = Archive(url, identity=identity, private_keys=request.private_keys)
    point = await find_restore_point([archive], request, directory)
    keys = point.history.advice.catalog.keys
    erase_progress()
    if NO_KEY in keys:
        sys.stderr.write(
            "Warning: without a key, anyone who can write to the archive can forge it\n"
        )
    elif not request.keys:
        sys.stderr.write(f"The backups are signed with the archive's only key, {min(keys)}\n")
    if not (point.is_newest or request.at):
        sys.stderr.write(
            f"Warning: a choice has given up the writes after revision {point.revision}\n"
        )
    if request.pin and point.is_newest and point.line.last_revision > point.revision:
        sys.stderr.write("Warning: the old cluster has backed up more writes, which are left out\n")
    return point


def parse_keys(invocation: Invocation) -> list[str]:
    """Return the keys that ``--signed-by`` and ``--unsigned`` trust."""
    keys = [key for key in invocation["signed-by"].replace(" ", "").split(",") if key]
    for key in keys:
        if not is_public_key(key):
            raise CommandError(
                f'"{key}" is not a valid public key: expected 64 hexadecimal digits', EXIT_BAD_ARGS
            )
    return [*keys, NO_KEY, ANY_KEY] if invocation["unsigned"] else keys


def load_secrets(invocation: Invocation) -> list[SigningKey]:
    """Return the keys for ``--secret-file``."""
    keys = []
    for path in filter(None, invocation["secret-file"].split(",")):
        from kvorum._hosting.attachment.secret_text import list_possible_secrets
        from kvorum._hosting.autocluster.derived_credentials import DerivedCredentials

        try:
            secrets, warnings = list_possible_secrets(Path(path).read_bytes(), path)
        except OSError as error:
            raise CommandError(f"cannot read {path}: {error.strerror}") from None
        except ValueError as error:
            raise CommandError(str(error), EXIT_BAD_ARGS) from None
        sys.stderr.writelines(f"Warning: {escape_for_terminal(text)}\n" for text in warnings)
        keys += [DerivedCredentials(secret).signing_key for secret in secrets]
    return keys


def parse_line(text: str) -> tuple[int, str]:
    """Parse a cluster ID, which may be followed by a timeline. An empty text names neither."""
    id, _, timeline = text.partition("/")
    if text and not re.fullmatch("[0-9a-fA-F]{1,16}", id):
        raise CommandError(f'"{text}" is not a valid cluster ID', EXIT_BAD_ARGS)
    return int(id or "0", 16), timeline


@contextmanager
def translate_backup_errors() -> Iterator[None]:
    """Turn errors about backups into a `CommandError`."""
    try:
        yield
    except (BackupError, BoltError) as error:
        raise CommandError(str(error)) from None


@contextmanager
def resumable_download_dir(directory: Path) -> Iterator[Path]:
    """Create a directory for downloaded files. It is deleted at the end, unless the connection to
    the archive fails or the command is interrupted: then the same command can continue. Errors
    about backups become a `CommandError`."""
    # Backups contain all keys and values, so other users of the machine must not read them.
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    keep_files = False
    with translate_backup_errors():
        try:
            yield directory
        except (ArchiveAccessError, KeyboardInterrupt):
            keep_files = any(directory.iterdir())
            if keep_files:
                sys.stderr.write(
                    "To continue, run the same command again. It reuses the files in"
                    f" {escape_for_terminal(str(directory))}.\n"
                )
            raise
        finally:
            if not keep_files:
                shutil.rmtree(directory, ignore_errors=True)


@contextmanager
def temporary_download_dir(invocation: Invocation) -> Iterator[Path]:
    """Like `resumable_download_dir`, but always delete the files."""
    name = f"{invocation.path[0].name}-"
    with translate_backup_errors(), tempfile.TemporaryDirectory(prefix=name) as directory:
        yield Path(directory)


@contextmanager
def open_archive_at_revision(
    url: str, invocation: Invocation, prefix: bytes
) -> Iterator[tuple[int, MergedBackupView]]:
    """Return the revision for ``--at``, and the keys with a prefix as of that revision."""
    with temporary_download_dir(invocation) as directory, ExitStack() as stack:
        request = parse_request(invocation, invocation["at"])
        point = asyncio.run(find_point(url, invocation["identity"], request, directory))
        with show_progress("Downloading the backups"):
            view, _ = stack.enter_context(point.open_view(prefix))
        yield point.revision, view


def is_archive_url(text: str) -> bool:
    """Whether a text is the URL of an archive, and not the path of a file."""
    return "://" in text
