"""The code that takes bytes apart, with the errors that each may answer them with."""

from __future__ import annotations

import tempfile
from collections.abc import Callable
from contextlib import suppress
from io import BytesIO
from pathlib import Path
from typing import Final, NamedTuple

from google.protobuf.message import DecodeError

from kvorum.common.bolt.errors import BoltError
from kvorum.common.bolt.reader import BoltFile
from kvorum.common.h2.core.frames import ConnectionFault
from kvorum.common.h2.core.hpack import HpackDecoder
from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.pb import lenient
from kvorum.common.types import MemberID
from kvorum.member.api.gateway.jsonpb import END, JsonError, fill, read_first
from kvorum.member.api.gateway.websocket import SocketReader
from kvorum.member.peer.msgapp_codec import MsgAppDecoder
from kvorum.member.raft.errors import DecodeError as RaftDecodeError
from kvorum.member.wal.decoder import Decoder as LogDecoder
from kvorum.member.wal.decoder import SegmentSource
from kvorum.member.wal.errors import WALError

LARGEST_HEADERS: Final = 16_384


class Parser(NamedTuple):
    """``read`` takes any bytes, and raises nothing but ``refuses``."""

    read: Callable[[bytes], object]
    refuses: tuple[type[Exception], ...] = ()

    def try_on(self, data: bytes) -> None:
        """Raises whatever should not have been raised."""
        with suppress(*self.refuses):
            self.read(data)


def _json(data: bytes) -> None:
    value, _ = read_first(data.decode("utf-8", "replace"), 0)
    if value is not END:
        fill(pb.TxnRequest(), value)


def _socket(data: bytes) -> None:
    reader = SocketReader(1024 * 1024)
    reader.feed(data)
    while reader.step():
        pass


def _log(data: bytes) -> None:
    for _ in LogDecoder([SegmentSource(Path("log"), BytesIO(data), len(data))]):
        pass


def _database(data: bytes) -> None:
    with tempfile.NamedTemporaryFile() as file:
        file.write(data)
        file.flush()
        with BoltFile(file.name) as opened:
            for _ in opened.batches():
                pass


PARSERS: Final = {
    "hpack": Parser(lambda data: HpackDecoder().decode(data, LARGEST_HEADERS), (ConnectionFault,)),
    "websocket": Parser(_socket),
    "json": Parser(_json, (JsonError,)),
    "lenient": Parser(lambda d: lenient.decode(pb.InternalRaftRequest, d), (DecodeError,)),
    "log": Parser(_log, (WALError,)),
    "msgapp": Parser(
        lambda data: MsgAppDecoder(MemberID(1), MemberID(2)).feed(data), (RaftDecodeError,)
    ),
    "database": Parser(_database, (BoltError,)),
}
