"""The facts about a data directory that its other files cannot show.

They are recorded when they become true, in the file ``member/manifest``: a line of JSON, followed
by its checksum. A missing or corrupt file counts as one with the default values.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from threading import Lock
from typing import Any, Final, NamedTuple
from zlib import crc32

from kvorum._common.disk_errors import describe_read_error
from kvorum._common.fsync import durable_rename
from kvorum._common.log import get_logger
from kvorum._member.server.errors import BadDataDirectoryError

FILE_NAME: Final = "manifest"
_RESERVED_BYTES: Final = 256

lg = get_logger()


class ManifestData(NamedTuple):
    """The content of the manifest. Times are in seconds since 1970, and 0 means never."""

    member_id: int = 0
    """The ID in the log. If this is set, the member has had a log."""
    cluster_id: int = 0
    peer_urls: list[str] | None = None
    """The URLs of the other members, or None if the member has never had a member list."""
    log_is_complete: bool = False
    """Whether the database contains nothing but the results of this log's entries. A log that
    starts at entry 1 looks the same whether or not the database was empty at that point."""
    is_copy: bool = False
    """Set when the data was copied from one member, until all voters have confirmed it."""
    is_forced: bool = False
    """Whether ``--force-new-cluster`` has ever taken effect."""
    former_peer: str = ""
    """The URL of a member that has shown that this one, which runs alone, has forgotten the rest of
    its cluster."""
    disputed_with: list[int] | None = None
    """The members whose records differed at the last scrub, if no majority showed who is right."""
    forked_from: list[int] | None = None
    """The voters that have committed other entries than this member."""
    fault: str = ""
    """The `HealthState` that the next start has to resolve."""
    last_fault: str = ""
    """The fault for which the database was replaced at ``last_repair``."""
    last_repair: float = 0.0
    last_scrub: float = 0.0
    lease_epoch: list[int] | None = None
    """The last `CheckpointEpoch` that this member has applied."""


class DataDirManifest:
    """The manifest in a member's directory. ``data`` is its current content. Raises
    BadDataDirectoryError if the disk cannot read it."""

    def __init__(self, member_dir: Path) -> None:
        self.path = member_dir / FILE_NAME
        self.data = _read_manifest(self.path)
        self._lock = Lock()

    def update(self, **changes: Any) -> None:
        """Change some fields, and block until they are on disk. Any thread may call this. Raises
        OSError."""
        with self._lock:
            data = self.data._replace(**changes)
            if data == self.data:
                return
            line = json.dumps(data._asdict()).encode()
            temp_path = self.path.with_name(f"{FILE_NAME}.tmp")
            if not os.access(temp_path, os.W_OK):  # root may have run a tool
                temp_path.unlink(missing_ok=True)
            with temp_path.open("r+b" if temp_path.exists() else "wb") as file:
                file.write(b"%b\n%08x\n" % (line, crc32(line)))
                file.truncate()
            durable_rename(temp_path, self.path)
            self.data = data
            # Reserve the space for the next version, so that a full disk cannot hide a fault.
            with suppress(OSError):
                temp_path.write_bytes(bytes(len(line) + _RESERVED_BYTES))

    def get_peer_urls(self, configured: Iterable[str]) -> list[str]:
        """Return the URLs of the other members. The ``configured`` ones are the last resort: they
        may belong to members that left long ago, or from which this one was split off."""
        return list(configured if self.data.peer_urls is None else self.data.peer_urls)

    def mark_copied_from_peer(self) -> None:
        """Record that another member's database is about to replace this one's. Raises OSError."""
        self.update(log_is_complete=False, is_copy=True)


def _read_manifest(path: Path) -> ManifestData:
    try:
        line, _, checksum = path.read_bytes().partition(b"\n")
    except FileNotFoundError:
        return ManifestData()
    except OSError as error:
        # It may be intact, and have a fault that must not be forgotten.
        raise BadDataDirectoryError(
            f"{path} is damaged: {describe_read_error(error)}. Otherwise, delete this file"
        ) from error
    if not line or checksum != b"%08x\n" % crc32(line):
        lg.warn("ignored a damaged manifest", path=str(path))
        return ManifestData()
    # A later release may have added fields.
    fields = json.loads(line)
    return ManifestData(**{name: fields[name] for name in ManifestData._fields if name in fields})
