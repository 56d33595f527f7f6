"""Reads entries that a running member has evicted from memory.

Members compare their state every two seconds, so each knows what all others have applied, and
evicts those entries. Nothing is evicted that another member may lack, because it is slow, stopped
or etcd, or because ``--self-check-interval`` is 0. The entries may still be needed for a new
member, for a change of the cluster's version, or as evidence of a fork.

Reading them blocks the event loop, so it is limited to 32 MiB, and happens at most once for each
entry. If the files cannot be read, the entries count as compacted. Stopping would not preserve
them, because a start also forgets the entries before the last snapshot.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from google_crc32c import value as crc32c

from kvorum._common.log import get_logger
from kvorum._common.types import Index
from kvorum._member.raft.codec import decode_entry
from kvorum._member.raft.types import Entry
from kvorum._member.wal.decoder import Decoder, open_segment_for_reading
from kvorum._member.wal.errors import WALError
from kvorum._member.wal.record import RecordType
from kvorum._member.wal.seek import find_replay_start
from kvorum._member.wal.segment_names import select_segments_after

lg = get_logger()


@dataclass(frozen=True, slots=True)
class WALEntryLoader:
    """Implements `kvorum._member.raft.storage.EntryLoader` for the log in ``directory``."""

    directory: Path

    def make_placeholder(self, entry: Entry) -> Entry:
        # The files also have the entries that were replaced. After --force-new-cluster, those can
        # even have the same term.
        return Entry(entry.term, entry.index, entry.type, crc32c(entry.data).to_bytes(4))

    def load(self, placeholders: Sequence[Entry]) -> list[Entry] | None:
        """This blocks, and stops at the last entry that it needs, since later ones may be torn."""
        entries: list[Entry] = []
        reason = "an entry is missing"
        try:
            for entry in self._iter_entries(placeholders[0].index):
                if self.make_placeholder(entry) == placeholders[len(entries)]:
                    entries.append(entry)
                    if len(entries) == len(placeholders):
                        return entries
        except (WALError, OSError, ValueError) as error:
            reason = str(error)
        lg.warn("cannot read old entries; members that need them get a snapshot", reason=reason)
        return None

    def _iter_entries(self, first: Index) -> Iterator[Entry]:
        """Yield the entries as they were written, from some time before the one at ``first``."""
        for name in select_segments_after(self.directory, first):
            source = open_segment_for_reading(self.directory / str(name))
            with source.file:
                decoder, start = Decoder([source]), find_replay_start(source, first)
                source.file.seek(0)
                if start is not None:
                    decoder.seek(start)
                yield from (
                    decode_entry(data) for kind, data in decoder if kind == RecordType.ENTRY
                )
