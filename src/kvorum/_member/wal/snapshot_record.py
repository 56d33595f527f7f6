"""The log record that confirms that a raft snapshot was saved."""

from __future__ import annotations

from typing import NamedTuple, Self

from google.protobuf.message import DecodeError

from kvorum._common.types import Index, Term
from kvorum._member.raft import codec
from kvorum._member.raft.types import NO_INDEX, NO_TERM, ConfState, SnapshotMetadata
from kvorum._wire.pb import walpb


class SnapshotRecord(NamedTuple):
    """Confirms that the raft snapshot with this index and term is on disk.

    ``conf_state`` is None in the first record of every log, which has index 0, and in records
    written by etcd before 3.5.
    """

    index: Index = NO_INDEX  # type: ignore[assignment]  # hides tuple.index, which is not used
    term: Term = NO_TERM
    conf_state: ConfState | None = None

    @classmethod
    def from_metadata(cls, metadata: SnapshotMetadata) -> Self:
        """Return the record for a snapshot with this metadata."""
        return cls(metadata.index, metadata.term, metadata.conf_state)

    @classmethod
    def decode(cls, data: bytes) -> Self:
        """Decode a record from its data in the log. Raises ValueError if it is invalid."""
        try:
            message = walpb.Snapshot.FromString(data)
        except DecodeError as error:
            raise ValueError("not a snapshot record") from error
        conf = None
        if message.HasField("conf_state"):
            conf = codec.conf_state_from_proto(message.conf_state)
        return cls(Index(message.index), Term(message.term), conf)

    def encode(self) -> bytes:
        """Encode the record's data. Raises ValueError if the conf state is missing.

        As in etcd since 3.5, only the record with index 0 may lack it.
        """
        if self.conf_state is None and self.index:
            raise ValueError(f"the snapshot at {self.term}/{self.index} has no conf state")
        conf = None if self.conf_state is None else codec.conf_state_to_proto(self.conf_state)
        return walpb.Snapshot(index=self.index, term=self.term, conf_state=conf).SerializeToString()
