"""Measure the cost of a unary call: ``python -m bench.grpc_microbench [calls per read]``.

The benchmark feeds batches of encoded requests directly to the server's connection object,
bypassing the socket, and prints the CPU time per call in microseconds. The handler does nothing but
send a fixed response. If ``h2load`` is installed, the benchmark also measures a real server's
throughput and CPU time per request.
"""

from __future__ import annotations

import asyncio
import resource
import shutil
import socket
import sys
import tempfile
import time
from pathlib import Path

import hpack
import uvloop

from kvorum.common.request_error_log import log_request_error
from kvorum.http2.core import Limits, frames
from kvorum.http2.core.call_deadlines import CallDeadlineQueue
from kvorum.http2.server import GrpcMethod, GrpcServer, ServerCall
from kvorum.http2.server.connection import ServerConnection
from kvorum.http2.server.server_context import SharedServerContext

METHOD_PATH = "/etcdserverpb.KV/Put"
REQUEST = b"k" * 290  # about the size of a put request with a 256-byte value
RESPONSE = b"r" * 30
REQUEST_HEADERS = [
    (":method", "POST"),
    (":scheme", "http"),
    (":path", METHOD_PATH),
    (":authority", "127.0.0.1:2379"),
    ("content-type", "application/grpc"),
    ("user-agent", "grpc-go/1.82.1"),
    ("te", "trailers"),
]


def encode_requests(calls: int, per_read: int, *, timeouts: bool) -> list[bytes]:
    """Encode a client's requests as a list of chunks, each of which simulates one socket read on
    the server. If ``timeouts`` is set, add a grpc-timeout header whose value varies from request to
    request."""
    encoder = hpack.Encoder()
    window = 2**31 - 1
    settings = frames.encode_settings({frames.SettingsParameter.INITIAL_WINDOW_SIZE: window})
    reads = [frames.PREFACE + settings + frames.encode_window_update(0, window - 65535)]
    body = b"\0" + len(REQUEST).to_bytes(4, "big") + REQUEST
    stream_id = 1
    for _ in range(calls // per_read):
        parts = []
        for _ in range(per_read):
            timeout_header = (
                [("grpc-timeout", f"{4_999_000 + stream_id % 997}u")] if timeouts else []
            )
            block = encoder.encode(REQUEST_HEADERS + timeout_header)
            parts.append(frames.encode_frame(frames.HEADERS, frames.END_HEADERS, stream_id, block))
            parts.append(frames.encode_frame(frames.DATA, frames.END_STREAM, stream_id, body))
            stream_id += 2
        reads.append(b"".join(parts))
    return reads


def measure_cpu_per_call(reads: list[bytes], calls: int) -> float:
    """Return the CPU time per call, in microseconds."""
    method = GrpcMethod(lambda call, message: call.reply(RESPONSE))
    service = SharedServerContext(
        {METHOD_PATH: method}, CallDeadlineQueue(lambda when: None), report=log_request_error
    )
    conn = ServerConnection(service, Limits(), lambda: None, 0.0)
    conn.receive(reads[0], 0.0)
    conn.take_output()
    start = time.process_time()
    for data in reads[1:]:
        conn.receive(data, 1.0)
        conn.take_output()
    cpu_time = time.process_time() - start
    assert method.handled[0] == calls
    return cpu_time / calls * 1e6


def measure_best_of_rounds(calls: int, per_read: int, *, timeouts: bool, rounds: int = 5) -> float:
    reads = encode_requests(calls, per_read, timeouts=timeouts)
    return min(measure_cpu_per_call(reads, calls // per_read * per_read) for _ in range(rounds))


async def benchmark_end_to_end(h2load: str, body: Path) -> None:
    loop = asyncio.get_running_loop()

    def reply_later(call: ServerCall, message: bytes) -> None:
        loop.call_soon(call.reply, RESPONSE)

    methods = {
        "/b.S/Now": GrpcMethod(lambda call, message: call.reply(RESPONSE)),
        "/b.S/Later": GrpcMethod(reply_later),
    }
    server = GrpcServer(methods)
    listener = socket.create_server(("127.0.0.1", 0))
    await server.listen(listener)
    port = listener.getsockname()[1]
    for path in methods:
        for conns, streams in ((10, 10), (1, 100), (100, 10)):
            await run_h2load(h2load, f"http://127.0.0.1:{port}{path}", conns, streams, body)
    server.close()


async def run_h2load(h2load: str, url: str, conns: int, streams: int, body: Path) -> None:
    count = 100_000
    options = ["-n", str(count), "-c", str(conns), "-m", str(streams), "-d", str(body)]
    headers = ["-H", "content-type: application/grpc", "-H", "te: trailers"]
    before = resource.getrusage(resource.RUSAGE_SELF)
    process = await asyncio.create_subprocess_exec(
        h2load, *options, *headers, url, stdout=asyncio.subprocess.PIPE
    )
    text = (await process.communicate())[0].decode()
    after = resource.getrusage(resource.RUSAGE_SELF)
    rate = next(line for line in text.splitlines() if line.startswith("finished")).split(",")[1]
    cpu_time = (after.ru_utime - before.ru_utime + after.ru_stime - before.ru_stime) / count * 1e6
    name = url.rpartition("/")[2]
    print(f"{name:6} {conns:3} conns x {streams:3} streams:{rate}, server CPU {cpu_time:.1f} us")


def main() -> None:
    sizes = [int(size) for size in sys.argv[1:]] or [1, 10, 100]
    for per_read in sizes:
        untimed = measure_best_of_rounds(100_000, per_read, timeouts=False)
        timed = measure_best_of_rounds(100_000, per_read, timeouts=True)
        print(f"{per_read:4} calls/read: {untimed:.2f} us/call, {timed:.2f} with a deadline")
    h2load = shutil.which("h2load")
    if h2load:
        with tempfile.TemporaryDirectory() as directory:
            body = Path(directory, "body")
            body.write_bytes(b"\0" + len(REQUEST).to_bytes(4, "big") + REQUEST)
            uvloop.run(benchmark_end_to_end(h2load, body))


if __name__ == "__main__":
    main()
