"""An S3 server in memory that can misbehave. It checks no signatures."""

from __future__ import annotations

import re
import ssl
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from html import escape
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Final
from urllib.parse import parse_qsl, unquote, urlsplit

_CHUNK_BYTES: Final = 16 << 10


class FakeS3(ThreadingHTTPServer):
    daemon_threads = True

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Request)
        self.objects: dict[str, bytes] = {}
        self.parts: dict[int, bytes] = {}
        self.page_size = 1000
        self.received_bytes = 0
        self.bytes_per_second = 0
        """The speed of each connection, if it is limited."""
        self.intercept: Callable[[Request], bool] = lambda _: False
        """Called before a request's body is read. Returns whether it has dealt with it."""
        self.closed = threading.Event()

    def handle_error(self, *_: object) -> None:
        """Clients that give up are expected."""


class Request(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: FakeS3

    def log_message(self, *_: object) -> None:
        pass

    @property
    def has_checksum(self) -> bool:
        return any(name.lower().startswith("x-amz-checksum-") for name in self.headers)

    def refuse(self, status: int, message: str) -> bool:
        self._read_body()
        self._respond(status, f"<Error><Message>{message}</Message></Error>".encode())
        return True

    def hang(self) -> bool:
        return self.server.closed.wait()

    def _pace(self, size: int) -> None:
        if self.server.bytes_per_second:
            time.sleep(size / self.server.bytes_per_second)

    def _read_body(self) -> bytes:
        body, size = bytearray(), int(self.headers.get("Content-Length", 0))
        while chunk := self.rfile.read(min(size - len(body), _CHUNK_BYTES)):
            body += chunk
            self.server.received_bytes += len(chunk)
            self._pace(len(chunk))
        return bytes(body)

    def _respond(self, status: int, body: bytes = b"", content_range: str = "") -> None:
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("ETag", '"tag"')
        self.send_header("Last-Modified", self.date_time_string())
        if content_range:
            self.send_header("Content-Range", content_range)
        self.end_headers()
        for start in range(0, len(body) * (self.command != "HEAD"), _CHUNK_BYTES):
            self.wfile.write(chunk := body[start : start + _CHUNK_BYTES])
            self._pace(len(chunk))

    def _list(self, bucket: str, query: dict[str, str]) -> str:
        prefix, rows = query.get("prefix", ""), dict[str, str]()
        for name, data in sorted(self.server.objects.items()):
            key = name.removeprefix(bucket)
            if not key.startswith(prefix):
                continue
            if "delimiter" in query and (end := key.find("/", len(prefix)) + 1):
                key = key[:end]
                rows[key] = f"<CommonPrefixes><Prefix>{escape(key)}</Prefix></CommonPrefixes>"
            else:
                rows[key] = (
                    f"<Contents><Key>{_escape_key(key)}</Key><Size>{len(data)}</Size>"
                    "<LastModified>2026-01-01T00:00:00.000Z</LastModified></Contents>"
                )
        after = query.get("continuation-token") or query.get("start-after", "")
        keys, size = [key for key in rows if key > after], self.server.page_size
        body = "".join(rows[key] for key in keys[:size])
        if keys[size:]:
            body += f"<NextContinuationToken>{_escape_key(keys[size - 1])}</NextContinuationToken>"
        return f'<ListBucketResult xmlns="urn:s3">{body}</ListBucketResult>'

    def _handle(self) -> None:
        if self.server.intercept(self):
            return
        url, objects, body = urlsplit(self.path), self.server.objects, self._read_body()
        name, query = unquote(url.path), dict(parse_qsl(url.query, keep_blank_values=True))
        if "partNumber" in query:
            self.server.parts[int(query["partNumber"])] = body
            self._respond(200)
        elif self.command == "PUT":
            objects[name] = body
            self._respond(200)
        elif "uploads" in query:
            self._respond(200, b"<Result><UploadId>1</UploadId></Result>")
        elif "uploadId" in query:
            objects[name] = b"".join(part for _, part in sorted(self.server.parts.items()))
            self._respond(200, b"<Result><ETag>tag</ETag></Result>")
        elif "delete" in query:
            self._respond(501)
        elif self.command == "DELETE":
            del objects[name]
            self._respond(204)
        elif "list-type" in query:
            self._respond(200, self._list(f"{name.rstrip('/')}/", query).encode())
        elif name not in objects:
            self._respond(404)
        elif match := re.fullmatch(r"bytes=(\d+)-(\d+)", self.headers.get("Range", "")):
            part = objects[name][int(match[1]) : int(match[2]) + 1]
            self._respond(206, part, f"bytes {match[1]}-{match[2]}/{len(objects[name])}")
        else:
            self._respond(200, objects[name])

    do_DELETE = do_GET = do_HEAD = do_POST = do_PUT = _handle


def _escape_key(key: str) -> str:
    return re.sub(r"[\x00-\x1f]", lambda match: f"&#x{ord(match[0]):x};", escape(key))


@contextmanager
def run_fake_s3(context: ssl.SSLContext | None = None) -> Iterator[FakeS3]:
    with FakeS3() as server:
        if context is not None:
            server.socket = context.wrap_socket(
                server.socket, server_side=True, do_handshake_on_connect=False
            )
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield server
        finally:
            server.closed.set()
            with suppress(OSError):
                server.shutdown()
