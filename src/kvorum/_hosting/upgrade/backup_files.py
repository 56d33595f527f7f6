"""Converts the files that backups keep in a data directory.

Changes that an earlier release has not uploaded are moved to ``backup/not-uploaded``, and the next
full backup includes their result.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Final

from kvorum._common.fsync import durable_rename
from kvorum._common.private_files import write_private_file
from kvorum._hosting.assembly.format_check import ORIGIN_FILE, SPOOL_DIRECTORY, list_earlier_uploads
from kvorum._hosting.upgrade.errors import UpgradeError
from kvorum._hosting.upgrade.ownership import give_to_owner_of
from kvorum._member.server.repair import datadir_manifest
from kvorum._operations.backup.lineage import Ancestor, Divergence, Lineage
from kvorum._operations.backup.origin import Origin

_KEPT_DIRECTORY: Final = "not-uploaded"


def set_aside_uploads(data_dir: Path, report: Callable[[str], None]) -> None:
    """Keep the changes that an earlier release has not uploaded. Their results are in the database,
    so only the moments between them are missing from the archive."""
    paths, kept = list_earlier_uploads(data_dir), data_dir / SPOOL_DIRECTORY / _KEPT_DIRECTORY
    kept.mkdir(mode=0o700, exist_ok=True)
    give_to_owner_of(kept.parent, [kept])
    for path in paths:
        durable_rename(path, kept / path.name)
    report(
        f"Moved the changes that were still waiting for their upload to {kept}. The database has"
        " these changes, so the next backups include the current state. Delete that directory"
        " once they have succeeded."
    )


def read_earlier_origin(data_dir: Path) -> Origin:
    """An operator's choices between lines of history are left out: the archive has received them
    before the member's first start. Raises UpgradeError and OSError."""
    path = data_dir / ORIGIN_FILE
    try:
        fields = json.loads(path.read_bytes())
        ancestors = tuple(Ancestor(cluster, revision) for cluster, revision in fields["ancestors"])
        divergences = tuple(Divergence(*pair) for pair in fields.get("divergences", ()))
        recoveries = tuple(
            Ancestor(cluster, revision, seconds * 1000)
            for (cluster, revision), seconds in fields["recoveries"]
        )
    except (KeyError, TypeError, ValueError):
        raise UpgradeError(f"{path} is damaged: delete it") from None
    has_choices = fields.get("choices") or fields.get("timeline_choices")
    if has_choices and not path.with_name(datadir_manifest.FILE_NAME).exists():
        raise UpgradeError(
            f"{data_dir} was restored, but has never been started: start it once with the release"
            " that restored it, or delete it and repeat the restore"
        )
    return Origin(Lineage(ancestors, divergences=divergences), recoveries=recoveries)


def replace_origin(data_dir: Path, origin: Origin) -> None:
    """Unlike `save_origin`, this keeps the owner. Raises OSError."""
    fields = origin._asdict() | {"restored": origin.restored._asdict()}
    write_private_file(str(data_dir / ORIGIN_FILE), json.dumps(fields))
