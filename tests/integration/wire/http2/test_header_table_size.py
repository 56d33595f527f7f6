"""Tests that both sides confirm a smaller HPACK table in their next header block, and only then."""

from __future__ import annotations

import struct
from collections import deque
from random import Random
from unittest.mock import Mock

import pytest

from harness.random_seeds import parametrize_seeds
from kvorum._wire.http2.client.connection import ClientConnection
from kvorum._wire.http2.core import Limits, frames
from kvorum._wire.http2.core.hpack import TABLE_SIZE, ZERO_TABLE_SIZE_UPDATE, encode_header_block
from tests.integration.wire.http2.connection_driver import FrameParser, InMemoryHttp2Client


class StrictPeer:
    """Changes its table size, and checks the other side's output against RFC 7541 section 4.2."""

    def __init__(self) -> None:
        self.blocks: list[list[tuple[str, str]]] = []
        self._parser = FrameParser()
        self._unacknowledged: deque[int] = deque()
        self._is_update_due = self._has_reduced = False

    def build_settings(self, *sizes: int) -> bytes:
        self._unacknowledged.append(min(sizes, default=TABLE_SIZE))
        key = frames.SettingsParameter.HEADER_TABLE_SIZE
        payload = b"".join(struct.pack(">HI", key, size) for size in sizes)
        return frames.encode_frame(frames.SETTINGS, 0, 0, payload)

    def check_output(self, data: bytes) -> None:
        offset = 0
        while offset < len(data):
            size = int.from_bytes(data[offset : offset + 3], "big")
            assert size <= frames.DEFAULT_FRAME_SIZE
            offset += 9 + size
        for frame in self._parser.parse_frames(data):
            assert frame.kind != frames.GOAWAY, frame
            if frame.kind == frames.SETTINGS and frame.flags & frames.ACK:
                if self._unacknowledged.popleft() < TABLE_SIZE and not self._has_reduced:
                    self._is_update_due = self._has_reduced = True
            elif frame.kind == frames.HEADERS:
                has_update = frame.payload.startswith(ZERO_TABLE_SIZE_UPDATE)
                assert has_update if self._is_update_due else self._has_reduced or not has_update
                self._is_update_due = False
                self.blocks.append(frame.fields)


@parametrize_seeds(50)
def test_server_confirms_smaller_table_in_whatever_block_is_next(seed: int) -> None:
    """The calls end on the fast path, with an error, or with trailers that wait for a window."""
    rng, peer, client = Random(seed), StrictPeer(), InMemoryHttp2Client(handshake=False)
    client.conn.receive(frames.PREFACE + peer.build_settings(), client.now)
    paths = ["/t.S/Now", "/t.S/Missing", "/t.S/Hold"]
    sids = range(1, 21, 2)
    for sid in sids:
        client.conn.receive(client.build_request(sid, b"x", rng.choice(paths)), client.now)
        if client.calls:
            client.calls.pop().reply(bytes(70_000))
        for _ in range(rng.randrange(3)):
            sizes = rng.choices([0, 4095, 4096, 65536], [1, 1, 4, 4], k=rng.randrange(3))
            client.conn.receive(peer.build_settings(*sizes), client.now)
            if rng.random() < 0.5:
                peer.check_output(client.conn.take_output())
        for open_sid in (0, *client.conn.streams):
            client.conn.receive(frames.encode_window_update(open_sid, 1 << 20), client.now)
    while output := client.conn.take_output():
        peer.check_output(output)
    assert sum("grpc-status" in dict(block) for block in peer.blocks) == len(sids)


@pytest.mark.parametrize("block_bytes", [1000, 16383, 16384, 16385, 40_000])
def test_client_confirms_smaller_table_within_the_frame_size(block_bytes: int) -> None:
    overhead = len(encode_header_block([(b"x", b"a" * block_bytes)])) - block_bytes
    value = "a" * (block_bytes - overhead)
    block = encode_header_block([(b"x", value.encode())])
    ignore = Mock(return_value=None)
    peer, conn = StrictPeer(), ClientConnection(Limits(), ignore, 0.0, Mock(on_ready=ignore))
    conn.receive(peer.build_settings(0, TABLE_SIZE), 0.0)
    conn.start_call(block, Mock(), Mock())
    peer.check_output(conn.take_output().removeprefix(frames.PREFACE))
    assert peer.blocks == [[("x", value)]]

    conn.start_call(block, Mock(), Mock())
    assert FrameParser().parse_frames(conn.take_output())[0].payload == block
