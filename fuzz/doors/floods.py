"""Floods: one request, repeated on many connections by a client that compresses it, cancels it,
never completes it, or never reads the responses."""

from __future__ import annotations

import base64
import gzip
import json
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass, replace
from enum import Enum
from functools import lru_cache, partial
from typing import Any, Final

from bench.frames import (
    DATA,
    END_HEADERS,
    END_STREAM,
    HEADERS,
    PREFACE,
    RST_STREAM,
    envelope,
    frame,
    request_headers,
    settings,
    stateless_block,
    window_update,
)
from fuzz import trees, wire
from fuzz.chance import Chance
from fuzz.doors.methods import dear
from fuzz.flooded import Flooded, FloodedProxy
from fuzz.interesting import LARGE, MANY
from fuzz.show import literal
from kvorum.common.keyranges import end_of
from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.pb.wire import delimited
from kvorum.member.api.methods import METHODS, MethodKind
from kvorum.member.backend.image import FORMAT
from kvorum.member.peer.handshake import IMAGES
from kvorum.member.peer.service import MAX_OTHER_BODY

CONNECTIONS: Final = (1, 3, 30, 300)
REPEATS: Final = (1, 30, 1_000, 200_000)
"""Requests per connection, as far as there is time for them."""
SECONDS: Final = (1.0, 1.0, 1.0, 6.0)
STREAM_FACTOR: Final = 3
"""A flood on a single stream lasts this many times as long. What it creates stays until the stream
ends, and on a slow machine, 200,000 watches take longer than `SECONDS` to create."""
WIDE: Final = 1_400_000
"""Bytes of a request that is nearly as large as it may be."""
BATCH_BYTES: Final = 1 << 16
CANCEL_SECONDS: Final = 0.005
"""How long a request runs before it is canceled."""

_FRAME_BYTES: Final = 1 << 14
_MAX_WINDOW: Final = (1 << 31) - 1
_INITIAL_WINDOW_SIZE: Final = 4
_CANCEL: Final = (8).to_bytes(4, "big")
_PEER_PATHS: Final = (
    *("/kvorum/database", "/kvorum/records", "/kvorum/insight/Report", "/kvorum/rejoin"),
    *("/raft", "/raft/snapshot", "/members/hashkv", "/leases/internal"),
)

Batch = bytes | memoryview


class Behavior(Enum):
    """What the client does with each request."""

    READS = "reads the responses"
    IGNORES = "never reads"
    CANCELS = "cancels"
    STOPS_SHORT = "omits the last byte"


@dataclass(frozen=True, slots=True)
class Flood:
    """``path`` is that of a gRPC method, of the JSON gateway or of the peer port. The requests of a
    stream that takes many are sent on a single one."""

    path: str
    body: bytes
    user: str = ""
    behavior: Behavior = Behavior.READS
    connections: int = 1
    repeats: int = 1
    seconds: float = 1.0
    is_compressed: bool = False
    asks_for_image: bool = False
    """Whether a request to the peer port accepts Kvorum's own format for databases."""

    @property
    def what(self) -> str:
        return f"{self.path} with {len(self.body)} bytes"

    @property
    def _uses_one_stream(self) -> bool:
        is_bidi = self.path in METHODS and METHODS[self.path].kind is MethodKind.BIDI_STREAM
        return is_bidi and self.repeats > REPEATS[2]

    def ask(self, server: Any) -> None:
        is_peer = self.path in _PEER_PATHS
        token = server.tokens.get(self.user, "")
        if self.path in METHODS:
            batches = partial(self._grpc_batches, token)
        elif is_peer:
            image = [f"{IMAGES}: {FORMAT}"] * self.asks_for_image
            headers = [f"X-Etcd-Cluster-ID: {server.cluster_id:x}", *image]
            batches = partial(self._http_batches, headers)
        else:
            batches = partial(self._http_batches, [f"Authorization: {token}"])
        self._send(server.peer_port if is_peer else server.port, batches)

    def differs(self, theirs: Any, ours: Any) -> str:
        return ""

    def program(self) -> str:
        fields = f"{self.user!r}, {self.behavior}, {self.connections}, {self.repeats}"
        rest = f"{self.seconds}, {self.is_compressed}, {self.asks_for_image}"
        return f"Flood({self.path!r}, {literal(self.body)}, {fields}, {rest}).ask(server)"

    def _send(self, port: int, batches: Callable[[], Iterator[Batch]]) -> None:
        """Send on all connections in turn, without waiting for any of them."""
        with ExitStack() as stack:
            senders = [
                _Sender(stack.enter_context(socket.create_connection(("127.0.0.1", port))), batches)
                for _ in range(self.connections)
            ]
            factor = STREAM_FACTOR if self._uses_one_stream else 1
            deadline = time.monotonic() + self.seconds * factor
            reads = self.behavior is not Behavior.IGNORES
            while time.monotonic() < deadline:
                moved = sum(sender.step(reads=reads) for sender in senders)
                if self.behavior is Behavior.CANCELS or not moved:
                    time.sleep(CANCEL_SECONDS)

    def _grpc_batches(self, token: str) -> Iterator[Batch]:
        yield PREFACE + settings({_INITIAL_WINDOW_SIZE: _MAX_WINDOW}) + window_update(0, 1 << 30)
        fields = request_headers(self.path, "127.0.0.1", token)
        block = stateless_block(fields + [("grpc-encoding", "gzip")] * self.is_compressed)
        message = _message(self.body, self.is_compressed)
        per_batch = min(self.repeats, 1 + BATCH_BYTES // max(len(self.body), 256))
        is_complete = self.behavior is not Behavior.STOPS_SHORT
        if self._uses_one_stream:
            yield frame(HEADERS, END_HEADERS, 1, block)
            for _ in range(self.repeats // per_batch):
                yield _data(1, message * per_batch, end=False)
            return
        for first in range(1, 2 * self.repeats, 2 * per_batch):
            streams = range(first, first + 2 * per_batch, 2)
            yield b"".join(
                frame(HEADERS, END_HEADERS, stream, block)
                + _data(stream, message if is_complete else message[:-1], end=is_complete)
                for stream in streams
            )
            if self.behavior is Behavior.CANCELS:
                yield b"".join(frame(RST_STREAM, 0, stream, _CANCEL) for stream in streams)

    def _http_batches(self, headers: list[str]) -> Iterator[Batch]:
        verb = "GET" if self.path in ("/kvorum/database", "/members/hashkv") else "POST"
        lines = (f"{verb} {self.path} HTTP/1.1", "Host: 127.0.0.1", *headers, "X-Server-From: 1")
        head = "\r\n".join((*lines, f"Content-Length: {len(self.body)}", "", "")).encode()
        if self.behavior is Behavior.STOPS_SHORT:
            yield head
            yield memoryview(self.body)[:-1]
            return
        for _ in range(self.repeats):
            yield head
            yield self.body
            if self.behavior is Behavior.CANCELS:
                yield _DISCONNECT


_DISCONNECT: Final = b"<disconnect>"
"""In place of a batch: HTTP/1.1 can only cancel a request by closing its connection."""


class _Sender:
    """One connection of a flood."""

    def __init__(self, sock: socket.socket, batches: Callable[[], Iterator[Batch]]) -> None:
        sock.setblocking(False)
        self._sock = sock
        self._batches = batches()
        self._unsent = memoryview(b"")

    def step(self, *, reads: bool) -> int:
        """Send and receive what is possible now, and return the number of bytes."""
        moved = 0
        try:
            if not self._unsent:
                batch = next(self._batches, b"")
                if batch is _DISCONNECT:
                    self._sock.close()
                self._unsent = memoryview(batch)
            moved = self._sock.send(self._unsent) if self._unsent else 0
            self._unsent = self._unsent[moved:]
        except OSError:
            pass  # the socket is full, or was closed
        try:
            return moved + (len(self._sock.recv(1 << 20)) if reads else 0)
        except OSError:
            return moved


@lru_cache(maxsize=1)  # all connections send the same
def _message(body: bytes, is_compressed: bool) -> bytes:
    return b"\1" + envelope(gzip.compress(body))[1:] if is_compressed else envelope(body)


def _data(stream: int, data: bytes, *, end: bool) -> bytes:
    starts = range(0, max(len(data), 1), _FRAME_BYTES)
    return b"".join(
        frame(DATA, END_STREAM * (end and at == starts[-1]), stream, data[at : at + _FRAME_BYTES])
        for at in starts
    )


# What is sent


def _keys(chance: Chance, large: bytes) -> dict[str, Any]:
    """Return the fields of a request for one large value, several, all, or many small ones."""
    first = large + b"000000"
    ranges = (first, b""), (first, large + b"000003"), (large, end_of(large)), (MANY, end_of(MANY))
    key, end = chance.pick(ranges)
    return {"key": key, "range_end": end}


def _large_response(chance: Chance, large: bytes) -> tuple[str, bytes]:
    """Return a small request that reads much."""
    keys = _keys(chance, large)
    read = pb.RangeRequest(**keys, serializable=chance.often(30))
    in_order = pb.RangeRequest(**keys, sort_target=read.VALUE, sort_order=read.ASCEND)
    reads = [pb.RequestOp(request_range=read)] * chance.pick((1, 100))
    put = pb.RequestOp(request_put=pb.PutRequest(key=b"a"))
    watch = pb.WatchCreateRequest(**keys, start_revision=chance.pick((0, 2)), prev_kv=True)
    name, request = chance.pick(
        (
            ("KV/Range", read),
            ("KV/Range", in_order),
            ("KV/RangeStream", read),
            ("KV/Txn", pb.TxnRequest(success=reads)),
            ("KV/Txn", pb.TxnRequest(success=[put, *reads])),
            ("KV/Put", pb.PutRequest(key=large + b"000000", ignore_value=True, prev_kv=True)),
            ("Watch/Watch", pb.WatchRequest(create_request=watch)),
            ("Election/Observe", pb.RangeRequest(key=large[:-1])),  # its first field is the name
            ("Maintenance/Snapshot", pb.SnapshotRequest()),
        )
    )
    return name, request.SerializeToString()


def _large_request(chance: Chance, large: bytes) -> tuple[str, bytes]:
    """Return a request with one long field, or with very many short ones."""
    long = b"x" * chance.pick((WIDE, 30_000))
    return chance.pick(
        (
            ("Auth/Authenticate", delimited(1, b"nobody") + delimited(2, long)),
            ("KV/Range", delimited(1, long)),
            ("KV/Put", delimited(1, b"a") + delimited(2, long)),
            ("KV/Txn", b"\x0a\x00" * (len(long) // 2)),
            ("KV/Txn", delimited(2, b"\x0a\x00\x12\x00" * (len(long) // 4))),
            ("Watch/Watch", delimited(1, delimited(1, long))),
            ("Watch/Watch", delimited(1, delimited(5, bytes(len(long))))),
            ("Cluster/MemberAdd", delimited(1, b"http://a:1") * (len(long) // 12)),
            ("Lock/Lock", delimited(1, b"a") + delimited(15, long)),
            ("Health/Watch", delimited(1, long)),
        )
    )


def _small_request(chance: Chance, large: bytes) -> tuple[str, bytes]:
    """Return a request that is expensive only in large numbers."""
    watch = pb.WatchRequest(create_request=pb.WatchCreateRequest(key=b"a"))
    name, request = chance.pick(
        (
            ("Auth/Authenticate", pb.AuthenticateRequest(name="nobody", password="wrong")),
            ("Watch/Watch", watch),
            ("Lease/LeaseKeepAlive", pb.LeaseKeepAliveRequest(ID=1)),
            ("KV/DeleteRange", pb.DeleteRangeRequest(key=MANY, range_end=MANY + b"02")),
        )
    )
    return name, request.SerializeToString()


def _any_request(chance: Chance, large: bytes) -> tuple[str, bytes]:
    rpc = dear(chance)
    if rpc.service.endswith((".Auth", ".Cluster")):  # these could lock out the well-behaved user
        rpc = METHODS["/etcdserverpb.KV/Range"]
    return rpc.path.rpartition(".")[2], wire.written(chance, trees.made(chance, rpc.request))


def _flood(chance: Chance, path: str, body: bytes) -> Flood:
    return Flood(
        path,
        body,
        chance.pick(("root", "root", "root", "")),
        chance.pick(list(Behavior)),
        chance.pick(CONNECTIONS),
        chance.pick(REPEATS),
        chance.pick(SECONDS),
        path in METHODS and chance.often(50),
    )


def _grpc_flood(chance: Chance, large: bytes) -> Flood:
    kinds = (_large_response, _large_response, _large_request, _small_request, _any_request)
    name, body = chance.pick(kinds)(chance, large)
    path = next(path for path in METHODS if path.endswith(f".{name}"))
    return _flood(chance, path, body)


def _json_flood(chance: Chance) -> Flood:
    keys = {name: base64.b64encode(key).decode() for name, key in _keys(chance, LARGE).items()}
    path, fields = chance.pick(
        (
            ("/v3/kv/range", keys),
            ("/v3/watch", {"create_request": {**keys, "start_revision": 2}}),
            ("/v3/auth/authenticate", {"name": "nobody", "password": "x" * WIDE}),
            ("/v3/kv/range", {**keys, "unknown": "\N{SNOWMAN}\N{FIRE}" + "x" * (10 * WIDE)}),
        )
    )
    return _flood(chance, path, json.dumps(fields, ensure_ascii=False).encode())


class Floods:
    name = "floods"
    world = Flooded

    def make(self, chance: Chance) -> Flood:
        return _json_flood(chance) if chance.often(20) else _grpc_flood(chance, LARGE)


class ProxyFloods:
    name = "proxy"
    world = FloodedProxy

    def make(self, chance: Chance) -> Flood:
        return _grpc_flood(chance, b"/")  # the rest of the name is the proxy's namespace


class PeerFloods:
    name = "peer-floods"
    world = Flooded

    def make(self, chance: Chance) -> Flood:
        size = chance.pick((0, 1_000_000, 60_000_000))
        start, unit = chance.pick(((b"", b"\x3a\x00"), (b"[", b"[],"), (b"", b"\x08\x00")))
        path = chance.pick(_PEER_PATHS)
        if size < WIDE and not path.startswith("/raft"):
            size = min(size, MAX_OTHER_BODY - len(start))  # as much as is still parsed
        flood = _flood(chance, path, start + unit * (size // len(unit)))
        return replace(flood, asks_for_image=chance.often(70))
