"""The parsers to fuzz directly, and the errors that each is allowed to raise."""

from __future__ import annotations

import tempfile
from collections.abc import Callable
from contextlib import suppress
from io import BytesIO
from pathlib import Path
from typing import Final, NamedTuple

from google.protobuf.message import DecodeError

from kvorum._common.types import MemberID
from kvorum._member.api.gateway.jsonpb import END_OF_INPUT, JsonError, fill_message, read_json_value
from kvorum._member.api.gateway.websocket import WebSocketReader
from kvorum._member.peer.msgapp_codec import MsgAppDecoder
from kvorum._member.raft.errors import DecodeError as RaftDecodeError
from kvorum._member.wal.decoder import Decoder as LogDecoder
from kvorum._member.wal.decoder import ReadableSegment
from kvorum._member.wal.errors import WALError
from kvorum._wire.bolt.errors import BoltError
from kvorum._wire.bolt.reader import BoltFile
from kvorum._wire.http2.core.frames import Http2ConnectionError
from kvorum._wire.http2.core.hpack import HpackDecoder
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb import lenient_decoder

MAX_HEADER_BYTES: Final = 16_384


class ParserTarget(NamedTuple):
    """A parser to fuzz. Whatever bytes it is given, `parse` must either succeed or raise one of
    `expected_errors`."""

    parse: Callable[[bytes], object]
    expected_errors: tuple[type[Exception], ...] = ()

    def run_input(self, data: bytes) -> None:
        """Parse `data`, letting only unexpected exceptions propagate."""
        with suppress(*self.expected_errors):
            self.parse(data)


def _parse_json(data: bytes) -> None:
    value, _ = read_json_value(data.decode("utf-8", "replace"), 0)
    if value is not END_OF_INPUT:
        fill_message(pb.TxnRequest(), value)


def _parse_websocket(data: bytes) -> None:
    reader = WebSocketReader(1024 * 1024)
    reader.feed(data)
    while reader.step():
        pass


def _parse_wal(data: bytes) -> None:
    for _ in LogDecoder([ReadableSegment(Path("log"), BytesIO(data), len(data))]):
        pass


def _parse_bolt_file(data: bytes) -> None:
    with tempfile.NamedTemporaryFile() as file:
        file.write(data)
        file.flush()
        with BoltFile(file.name) as database:
            for _ in database.iter_leaf_batches():
                pass


PARSERS: Final = {
    "hpack": ParserTarget(
        lambda data: HpackDecoder().decode(data, MAX_HEADER_BYTES), (Http2ConnectionError,)
    ),
    "websocket": ParserTarget(_parse_websocket),
    "json": ParserTarget(_parse_json, (JsonError,)),
    "lenient": ParserTarget(
        lambda d: lenient_decoder.decode_leniently(pb.InternalRaftRequest, d), (DecodeError,)
    ),
    "log": ParserTarget(_parse_wal, (WALError,)),
    "msgapp": ParserTarget(
        lambda data: MsgAppDecoder(MemberID(1), MemberID(2)).feed(data), (RaftDecodeError,)
    ),
    "database": ParserTarget(_parse_bolt_file, (BoltError,)),
}
