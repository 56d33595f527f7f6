"""Keeps a new cluster's origin in the directory ``member``, from which the backups take it to the
archive: see `lineage`."""

from __future__ import annotations

import json
import time
from pathlib import Path
from typing import Final, NamedTuple

from kvorum._common.fsync import durable_rename
from kvorum._operations.backup.errors import BackupError
from kvorum._operations.backup.lineage import Ancestor, Lineage, parse_lineage

FILE_NAME: Final = "origin.json"


class Origin(NamedTuple):
    restored: Lineage = Lineage()
    source: int = 0
    """The ancestor that was the current cluster until the restore."""
    recoveries: tuple[Ancestor, ...] = ()
    """The survivor of each recovery, whose sequence number is the time. A recovery must work
    without the archive, so its lineage is determined later."""


def save_json(path: Path, value: object) -> None:
    temporary = path.with_suffix(".part")
    temporary.write_text(json.dumps(value))
    durable_rename(temporary, path)


def save_origin(directory: Path, origin: Origin) -> None:
    save_json(directory / FILE_NAME, origin._asdict() | {"restored": origin.restored._asdict()})


def load_origin(directory: Path) -> Origin:
    """Raises BackupError."""
    path = directory / FILE_NAME
    try:
        fields = json.loads(path.read_bytes())
        recoveries = tuple(Ancestor(*survivor) for survivor in fields["recoveries"])
        return Origin(parse_lineage(fields["restored"]), fields["source"], recoveries)
    except FileNotFoundError:
        return Origin()
    except (KeyError, TypeError, ValueError):
        raise BackupError(f"{path} is damaged: delete it") from None


def add_recovery(origin: Origin, cluster: int, revision: int) -> Origin:
    """Add a recovery to the survivor's origin, which may never have reached the archive."""
    survivor = Ancestor(cluster, revision, int(time.time() * 1000))
    return origin._replace(recoveries=(*origin.recoveries, survivor))
