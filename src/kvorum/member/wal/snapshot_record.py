"""The log record that confirms that a raft snapshot was saved."""

from __future__ import annotations

from typing import NamedTuple, Self

from google.protobuf.message import DecodeError

from kvorum.common.types import Index, Term
from kvorum.member.raft import codec
from kvorum.member.raft.types import NO_INDEX, NO_TERM, ConfState, SnapshotMetadata
from kvorum.pb import walpb
from kvorum.pb.varint import encode_varint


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
            conf = codec.decode_conf_state(message.conf_state.SerializeToString())
        return cls(Index(message.index), Term(message.term), conf)

    def encode(self) -> bytes:
        """Encode the record's data. Raises ValueError if the conf state is missing.

        As in etcd since 3.5, only the record with index 0 may lack it.
        """
        prefix = b"\x08%b\x10%b" % (encode_varint(self.index), encode_varint(self.term))
        if self.conf_state is not None:
            conf = codec.encode_conf_state(self.conf_state)
            return prefix + b"\x1a" + encode_varint(len(conf)) + conf
        if self.index:
            raise ValueError(f"the snapshot at {self.term}/{self.index} has no conf state")
        return prefix
