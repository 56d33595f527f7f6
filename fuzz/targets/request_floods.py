"""Floods a server by repeating one request on many connections. The client may also compress the
requests, cancel them, leave them incomplete, or never read the responses."""

from __future__ import annotations

import base64
import gzip
import json
import socket
import ssl
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from enum import Enum
from functools import lru_cache, partial
from typing import Any, Final

from bench.loadgen.http2_frames import (
    DATA,
    END_HEADERS,
    END_STREAM,
    HEADERS,
    PREFACE,
    RST_STREAM,
    add_grpc_prefix,
    build_request_headers,
    encode_frame,
    encode_settings,
    encode_stateless_headers,
    encode_window_update,
)
from fuzz import fuzzing_protobuf_encoder, message_generator
from fuzz.boundary_values import LARGE_PREFIX, MANY_PREFIX
from fuzz.bytes_literal import format_bytes_literal
from fuzz.fixtures.flooded_member import MemberFloodFixture, ProxyFloodFixture
from fuzz.replayable_random_source import ReplayableRandomSource
from fuzz.targets.rpc_selection import pick_expensive_rpc
from kvorum._common.key_ranges import get_prefix_range_end
from kvorum._member.api.method_table import METHODS, StreamingKind
from kvorum._member.backend.raw_file_copy import RAW_COPY_FORMAT
from kvorum._member.peer.handshake import DB_FORMAT_HEADER
from kvorum._member.peer.http_handler import MAX_NON_RAFT_BODY_BYTES
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb.wire_encoding import encode_delimited

CONNECTION_COUNTS: Final = (1, 3, 30, 300)
REPEAT_COUNTS: Final = (1, 30, 1_000, 200_000)
"""How many requests to send on each connection, unless the flood's time runs out first."""
DURATIONS_SECONDS: Final = (1.0, 1.0, 1.0, 6.0)
STREAM_DURATION_FACTOR: Final = 3
"""The duration of a flood is multiplied by this factor if all requests are sent on one stream. The
goal is to accumulate 200,000 watches on the stream, and a slow machine cannot create that many
within `DURATIONS_SECONDS`."""
LARGE_REQUEST_BYTES: Final = 1_400_000
"""Just below the maximum request size."""
CONCURRENT_HANDSHAKES: Final = 30
BATCH_BYTES: Final = 1 << 16
CANCEL_DELAY_SECONDS: Final = 0.005
"""How long a request runs before it is canceled."""

_FRAME_BYTES: Final = 1 << 14
_MAX_WINDOW: Final = (1 << 31) - 1
_INITIAL_WINDOW_SIZE: Final = 4
_CANCEL_ERROR_CODE: Final = (8).to_bytes(4, "big")
_PEER_PATHS: Final = (
    *("/kvorum/database", "/kvorum/records", "/kvorum/insight/Report", "/kvorum/leases/renew"),
    *("/raft", "/raft/snapshot", "/members/hashkv", "/leases/internal"),
)

Batch = bytes | memoryview


class FloodClientBehavior(Enum):
    """What the client does with each request."""

    READS = "reads the responses"
    IGNORES = "never reads"
    CANCELS = "cancels"
    STOPS_SHORT = "omits the last byte"


@dataclass(frozen=True, slots=True)
class FloodCase:
    """Repeatedly sends one request to `path`, which is a gRPC method, a JSON gateway endpoint or a
    peer endpoint.

    If the method is bidirectional and the repeat count is very high, each connection sends all of
    its requests on a single stream.
    """

    path: str
    body: bytes = field(repr=False)  # up to 60 MB
    user: str = ""
    behavior: FloodClientBehavior = FloodClientBehavior.READS
    connections: int = 1
    repeats: int = 1
    seconds: float = 1.0
    is_compressed: bool = False
    accepts_raw_format: bool = False
    """Whether the request advertises support for Kvorum's native database format. This applies only
    to requests to the peer port."""

    @property
    def description(self) -> str:
        return f"{self.path} with {len(self.body)} bytes"

    @property
    def _uses_one_stream(self) -> bool:
        is_bidi = self.path in METHODS and METHODS[self.path].kind is StreamingKind.BIDI_STREAM
        return is_bidi and self.repeats > REPEAT_COUNTS[2]

    def run(self, server: Any, tls: ssl.SSLContext | None = None) -> None:
        if tls:
            tls.set_alpn_protocols(["h2" if self.path in METHODS else "http/1.1"])
        is_peer = self.path in _PEER_PATHS
        token = server.tokens.get(self.user, "")
        if self.path in METHODS:
            batches = partial(self._generate_grpc_batches, token)
        elif is_peer:
            image = [f"{DB_FORMAT_HEADER}: {RAW_COPY_FORMAT}"] * self.accepts_raw_format
            headers = [f"X-Etcd-Cluster-ID: {server.cluster_id:x}", *image]
            batches = partial(self._generate_http_batches, headers)
        else:
            batches = partial(self._generate_http_batches, [f"Authorization: {token}"])
        self._send_batches(server.peer_port if is_peer else server.port, tls, batches)

    def describe_mismatch(self, expected: Any, actual: Any) -> str:
        return ""

    def format_reproducer(self) -> str:
        fields = f"{self.user!r}, {self.behavior}, {self.connections}, {self.repeats}"
        rest = f"{self.seconds}, {self.is_compressed}, {self.accepts_raw_format}"
        body = format_bytes_literal(self.body)
        return f"FloodCase({self.path!r}, {body}, {fields}, {rest}).run(server)"

    def _connect(self, port: int, tls: ssl.SSLContext | None) -> socket.socket:
        sock = socket.create_connection(("127.0.0.1", port))
        return tls.wrap_socket(sock, server_hostname="127.0.0.1") if tls else sock

    def _send_batches(
        self, port: int, tls: ssl.SSLContext | None, batches: Callable[[], Iterator[Batch]]
    ) -> None:
        """Send data on each connection in turn, without blocking on any of them."""
        with ExitStack() as stack, ThreadPoolExecutor(CONCURRENT_HANDSHAKES) as pool:
            sockets = pool.map(lambda _: self._connect(port, tls), range(self.connections))
            senders = [_FloodConnection(stack.enter_context(sock), batches) for sock in sockets]
            factor = STREAM_DURATION_FACTOR if self._uses_one_stream else 1
            deadline = time.monotonic() + self.seconds * factor
            reads = self.behavior is not FloodClientBehavior.IGNORES
            while time.monotonic() < deadline:
                transferred = sum(sender.send_and_receive(reads=reads) for sender in senders)
                if self.behavior is FloodClientBehavior.CANCELS or not transferred:
                    time.sleep(CANCEL_DELAY_SECONDS)

    def _generate_grpc_batches(self, token: str) -> Iterator[Batch]:
        yield (
            PREFACE
            + encode_settings({_INITIAL_WINDOW_SIZE: _MAX_WINDOW})
            + encode_window_update(0, 1 << 30)
        )
        fields = build_request_headers(self.path, "127.0.0.1", token)
        block = encode_stateless_headers(fields + [("grpc-encoding", "gzip")] * self.is_compressed)
        message = _encode_grpc_message(self.body, self.is_compressed)
        per_batch = min(self.repeats, 1 + BATCH_BYTES // max(len(self.body), 256))
        is_complete = self.behavior is not FloodClientBehavior.STOPS_SHORT
        if self._uses_one_stream:
            yield encode_frame(HEADERS, END_HEADERS, 1, block)
            for _ in range(self.repeats // per_batch):
                yield _encode_data_frames(1, message * per_batch, end=False)
            return
        for first in range(1, 2 * self.repeats, 2 * per_batch):
            streams = range(first, first + 2 * per_batch, 2)
            yield b"".join(
                encode_frame(HEADERS, END_HEADERS, stream, block)
                + _encode_data_frames(
                    stream, message if is_complete else message[:-1], end=is_complete
                )
                for stream in streams
            )
            if self.behavior is FloodClientBehavior.CANCELS:
                yield b"".join(
                    encode_frame(RST_STREAM, 0, stream, _CANCEL_ERROR_CODE) for stream in streams
                )

    def _generate_http_batches(self, headers: list[str]) -> Iterator[Batch]:
        verb = "GET" if self.path in ("/kvorum/database", "/members/hashkv") else "POST"
        lines = (f"{verb} {self.path} HTTP/1.1", "Host: 127.0.0.1", *headers, "X-Server-From: 1")
        header_block = "\r\n".join((*lines, f"Content-Length: {len(self.body)}", "", "")).encode()
        if self.behavior is FloodClientBehavior.STOPS_SHORT:
            yield header_block
            yield memoryview(self.body)[:-1]
            return
        for _ in range(self.repeats):
            yield header_block
            yield self.body
            if self.behavior is FloodClientBehavior.CANCELS:
                yield _DISCONNECT


_DISCONNECT: Final = b"<disconnect>"
"""A sentinel batch that tells the sender to close the connection. In HTTP/1.1, that is the only way
to cancel a request."""


class _FloodConnection:
    """One of the connections that are used to flood the server."""

    def __init__(self, sock: socket.socket, batches: Callable[[], Iterator[Batch]]) -> None:
        sock.setblocking(False)
        self._sock = sock
        self._batches = batches()
        self._unsent = memoryview(b"")

    def send_and_receive(self, *, reads: bool) -> int:
        """Send and receive without blocking, and return the number of bytes transferred."""
        transferred = 0
        try:
            if not self._unsent:
                batch = next(self._batches, b"")
                if batch is _DISCONNECT:
                    self._sock.close()
                self._unsent = memoryview(batch)
            transferred = self._sock.send(self._unsent) if self._unsent else 0
            self._unsent = self._unsent[transferred:]
        except OSError:
            pass  # the send buffer is full, or the connection was closed
        try:
            return transferred + (len(self._sock.recv(1 << 20)) if reads else 0)
        except OSError:
            return transferred


@lru_cache(maxsize=1)  # all connections send the same message
def _encode_grpc_message(body: bytes, is_compressed: bool) -> bytes:
    return (
        b"\1" + add_grpc_prefix(gzip.compress(body))[1:] if is_compressed else add_grpc_prefix(body)
    )


def _encode_data_frames(stream: int, data: bytes, *, end: bool) -> bytes:
    starts = range(0, max(len(data), 1), _FRAME_BYTES)
    return b"".join(
        encode_frame(
            DATA,
            END_STREAM * (end and offset == starts[-1]),
            stream,
            data[offset : offset + _FRAME_BYTES],
        )
        for offset in starts
    )


# Request generators


def _pick_key_range(choices: ReplayableRandomSource, large_prefix: bytes) -> dict[str, Any]:
    """Pick a key range. It covers either many small values, or anywhere from one to all of the
    large values."""
    first = large_prefix + b"000000"
    ranges = (
        (first, b""),
        (first, large_prefix + b"000003"),
        (large_prefix, get_prefix_range_end(large_prefix)),
        (MANY_PREFIX, get_prefix_range_end(MANY_PREFIX)),
    )
    key, end = choices.pick(ranges)
    return {"key": key, "range_end": end}


def _generate_large_read(choices: ReplayableRandomSource, large_prefix: bytes) -> tuple[str, bytes]:
    """Return a small request that reads a lot of data."""
    keys = _pick_key_range(choices, large_prefix)
    read = pb.RangeRequest(**keys, serializable=choices.percent_chance(30))
    sorted_read = pb.RangeRequest(**keys, sort_target=read.VALUE, sort_order=read.ASCEND)
    reads = [pb.RequestOp(request_range=read)] * choices.pick((1, 100))
    put = pb.RequestOp(request_put=pb.PutRequest(key=b"a"))
    watch = pb.WatchCreateRequest(**keys, start_revision=choices.pick((0, 2)), prev_kv=True)
    name, request = choices.pick(
        (
            ("KV/Range", read),
            ("KV/Range", sorted_read),
            ("KV/RangeStream", read),
            ("KV/Txn", pb.TxnRequest(success=reads)),
            ("KV/Txn", pb.TxnRequest(success=[put, *reads])),
            (
                "KV/Put",
                pb.PutRequest(key=large_prefix + b"000000", ignore_value=True, prev_kv=True),
            ),
            ("Watch/Watch", pb.WatchRequest(create_request=watch)),
            (
                "Election/Observe",
                pb.RangeRequest(key=large_prefix[:-1]),
            ),  # the server parses the key (field 1) as the election name
            ("Maintenance/Snapshot", pb.SnapshotRequest()),
        )
    )
    return name, request.SerializeToString()


def _generate_large_request(
    choices: ReplayableRandomSource, large_prefix: bytes
) -> tuple[str, bytes]:
    """Return a request with either one long field or a large number of short fields."""
    filler = b"x" * choices.pick((LARGE_REQUEST_BYTES, 30_000))
    return choices.pick(
        (
            ("Auth/Authenticate", encode_delimited(1, b"nobody") + encode_delimited(2, filler)),
            ("KV/Range", encode_delimited(1, filler)),
            ("KV/Put", encode_delimited(1, b"a") + encode_delimited(2, filler)),
            ("KV/Txn", b"\x0a\x00" * (len(filler) // 2)),
            ("KV/Txn", encode_delimited(2, b"\x0a\x00\x12\x00" * (len(filler) // 4))),
            ("Watch/Watch", encode_delimited(1, encode_delimited(1, filler))),
            ("Watch/Watch", encode_delimited(1, encode_delimited(5, bytes(len(filler))))),
            ("Cluster/MemberAdd", encode_delimited(1, b"http://a:1") * (len(filler) // 12)),
            ("Lock/Lock", encode_delimited(1, b"a") + encode_delimited(15, filler)),
            ("Health/Watch", encode_delimited(1, filler)),
        )
    )


def _generate_small_request(
    choices: ReplayableRandomSource, large_prefix: bytes
) -> tuple[str, bytes]:
    """Return a request that is cheap on its own, but expensive when it is sent many times."""
    watch = pb.WatchRequest(create_request=pb.WatchCreateRequest(key=b"a"))
    end = get_prefix_range_end(MANY_PREFIX)
    all_new = pb.Compare(key=MANY_PREFIX, range_end=end, result=pb.Compare.LESS, version=2)
    delete = pb.DeleteRangeRequest(key=MANY_PREFIX, range_end=MANY_PREFIX + b"001")
    txn = pb.TxnRequest(compare=[all_new], success=[pb.RequestOp(request_delete_range=delete)])
    name, request = choices.pick(
        (
            ("Auth/Authenticate", pb.AuthenticateRequest(name="nobody", password="wrong")),
            ("Watch/Watch", watch),
            ("Lease/LeaseKeepAlive", pb.LeaseKeepAliveRequest(ID=1)),
            ("KV/Txn", txn),
        )
    )
    return name, request.SerializeToString()


def _generate_any_request(
    choices: ReplayableRandomSource, large_prefix: bytes
) -> tuple[str, bytes]:
    rpc = pick_expensive_rpc(choices)
    if rpc.service.endswith((".Auth", ".Cluster")):  # these could lock out the well-behaved user
        rpc = METHODS["/etcdserverpb.KV/Range"]
    return rpc.path.rpartition(".")[2], fuzzing_protobuf_encoder.encode_message(
        choices, message_generator.generate_message(choices, rpc.request)
    )


def _generate_flood(choices: ReplayableRandomSource, path: str, body: bytes) -> FloodCase:
    return FloodCase(
        path,
        body,
        choices.pick(("root", "root", "root", "")),
        choices.pick(list(FloodClientBehavior)),
        choices.pick(CONNECTION_COUNTS),
        choices.pick(REPEAT_COUNTS),
        choices.pick(DURATIONS_SECONDS),
        path in METHODS and choices.percent_chance(50),
    )


def _generate_grpc_flood(choices: ReplayableRandomSource, large_prefix: bytes) -> FloodCase:
    generators = (
        _generate_large_read,
        _generate_large_read,
        _generate_large_request,
        _generate_small_request,
        _generate_any_request,
    )
    name, body = choices.pick(generators)(choices, large_prefix)
    path = next(path for path in METHODS if path.endswith(f".{name}"))
    return _generate_flood(choices, path, body)


def _generate_json_flood(choices: ReplayableRandomSource) -> FloodCase:
    keys = {
        name: base64.b64encode(key).decode()
        for name, key in _pick_key_range(choices, LARGE_PREFIX).items()
    }
    path, fields = choices.pick(
        (
            ("/v3/kv/range", keys),
            ("/v3/watch", {"create_request": {**keys, "start_revision": 2}}),
            ("/v3/auth/authenticate", {"name": "nobody", "password": "x" * LARGE_REQUEST_BYTES}),
            (
                "/v3/kv/range",
                {**keys, "unknown": "\N{SNOWMAN}\N{FIRE}" + "x" * (10 * LARGE_REQUEST_BYTES)},
            ),
        )
    )
    return _generate_flood(choices, path, json.dumps(fields, ensure_ascii=False).encode())


class ClientFloodTarget:
    name = "floods"
    create_fixture = MemberFloodFixture

    def generate_case(self, choices: ReplayableRandomSource) -> FloodCase:
        return (
            _generate_json_flood(choices)
            if choices.percent_chance(20)
            else _generate_grpc_flood(choices, LARGE_PREFIX)
        )


class ProxyFloodTarget:
    name = "proxy"
    create_fixture = ProxyFloodFixture

    def generate_case(self, choices: ReplayableRandomSource) -> FloodCase:
        # The proxy's namespace supplies the rest of the prefix.
        return _generate_grpc_flood(choices, b"/")


class PeerFloodTarget:
    name = "peer-floods"
    create_fixture = MemberFloodFixture

    def generate_case(self, choices: ReplayableRandomSource) -> FloodCase:
        size = choices.pick((0, 1_000_000, 60_000_000))
        start, unit = choices.pick(((b"", b"\x3a\x00"), (b"[", b"[],"), (b"", b"\x08\x00")))
        path = choices.pick(_PEER_PATHS)
        if size < LARGE_REQUEST_BYTES and not path.startswith("/raft"):
            # Stay within the body size limit, so that the server parses the body instead of
            # rejecting it.
            size = min(size, MAX_NON_RAFT_BODY_BYTES - len(start))
        flood = _generate_flood(choices, path, start + unit * (size // len(unit)))
        return replace(flood, accepts_raw_format=choices.percent_chance(70))
