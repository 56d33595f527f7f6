"""A grpcio client and a grpcio server for the interop tests.

grpcio's threads and event engine would interfere with a test's event loop, so the client and the
server run in subprocesses and print their results as JSON lines.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from concurrent import futures
from typing import Any

import grpc


def _identity(data: bytes) -> bytes:
    return data


def print_json(**fields: Any) -> None:
    print(json.dumps(fields), flush=True)


class GrpcioTestService(grpc.GenericRpcHandler):
    """The test service: Now and Echo return their input, Fail aborts, Count streams the requested
    number of messages, and Wait blocks until it is canceled."""

    def service(self, details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler | None:
        name = details.method.rpartition("/")[2]
        if name == "Now":
            return grpc.unary_unary_rpc_method_handler(self._handle_now)
        if name == "Fail":
            return grpc.unary_unary_rpc_method_handler(self._handle_fail)
        if name == "Echo":
            return grpc.stream_stream_rpc_method_handler(lambda requests, context: requests)
        if name == "Count":
            return grpc.unary_stream_rpc_method_handler(self._handle_count)
        if name == "Wait":
            return grpc.unary_unary_rpc_method_handler(self._handle_wait)
        return None

    def _handle_now(self, message: bytes, context: grpc.ServicerContext) -> bytes:
        context.set_trailing_metadata([("got", str(len(message))), ("got-bin", b"\0\xff")])
        return message

    def _handle_fail(self, message: bytes, context: grpc.ServicerContext) -> bytes:
        context.abort(grpc.StatusCode.DATA_LOSS, "gone: " + message.decode())
        raise AssertionError

    def _handle_count(self, message: bytes, context: grpc.ServicerContext) -> Iterator[bytes]:
        for number in range(int(message)):
            yield b"%d" % number + b" " * 1000

    def _handle_wait(self, message: bytes, context: grpc.ServicerContext) -> bytes:
        import threading

        ended = threading.Event()
        context.add_callback(ended.set)
        ended.wait(20)
        print_json(cancelled=True)
        return b""


def run_server(compress: bool) -> None:
    compression = grpc.Compression.Gzip if compress else grpc.Compression.NoCompression
    server = grpc.server(futures.ThreadPoolExecutor(8), compression=compression)
    server.add_generic_rpc_handlers((GrpcioTestService(),))
    print_json(port=server.add_insecure_port("127.0.0.1:0"))
    server.start()
    sys.stdin.read()
    server.stop(0)


def run_client(target: str, ca_file: str) -> None:
    """Make every kind of call and print the results."""
    if ca_file:
        with open(ca_file, "rb") as file:
            channel = grpc.secure_channel(target, grpc.ssl_channel_credentials(file.read()))
    else:
        channel = grpc.insecure_channel(target)

    def make_unary_stub(name: str) -> Any:
        return channel.unary_unary(f"/t.S/{name}", _identity, _identity)

    now = make_unary_stub("Now")
    sizes = [0, 1, 1000, 16379, 70_000, 2_000_000]
    print_json(unary=[len(now(b"x" * size, timeout=10)) for size in sizes])
    pending = [make_unary_stub("Later").future(b"%d" % n) for n in range(300)]
    print_json(many=sum(int(future.result()) for future in pending))
    print_json(gzip=len(now(b"x" * 100_000, compression=grpc.Compression.Gzip)))
    echo = channel.stream_stream("/t.S/Echo", _identity, _identity)
    print_json(echo=[len(response) for response in echo(iter([b"a", b"b" * 100_000, b""]))])
    count = channel.unary_stream("/t.S/Count", _identity, _identity)
    print_json(count=sum(1 for _ in count(b"2000 1000")))
    total = channel.stream_unary("/t.S/Sum", _identity, _identity)
    print_json(sum=int(total(b"%d" % n for n in range(1000))))
    for name, message in (("Fail", b"w\xc3\xb6rld"), ("None", b""), ("Now", b"x" * 3_000_000)):
        try:
            make_unary_stub(name)(message)
        except grpc.RpcError as error:
            print_json(code=error.code().name, details=error.details())
    try:
        make_unary_stub("Hold")(b"", timeout=0.2)
    except grpc.RpcError as error:
        print_json(code=error.code().name)
    hold_call = make_unary_stub("Hold").future(b"")
    echo_call = echo(iter([b"1"]))
    next(echo_call)
    echo_call.cancel()
    hold_call.cancel()
    metadata = [("token", "abc"), ("x-bin", b"\0\xff")]
    print_json(metadata=len(now(b"", metadata=metadata)))
    channel.close()
    print_json(end=True)


if __name__ == "__main__":
    if sys.argv[1] == "serve":
        run_server(sys.argv[2:] == ["gzip"])
    else:
        run_client(sys.argv[2], sys.argv[3] if len(sys.argv) > 3 else "")
