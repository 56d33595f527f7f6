"""A minimal Kubernetes client. It never retries or relists, so callers see what happened."""

from __future__ import annotations

import http.client
import json
import ssl
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any, Final
from urllib.parse import urlencode

from harness.certificates import CertKeyPair

SOCKET_TIMEOUT_SECONDS: Final = 30
WATCH_TIMEOUT_SECONDS: Final = 10
"""Short, so that watches often resume from a past revision."""


class ApiError(Exception):
    """A failed request. ``status`` is 0 if there was no complete response."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(f"status {status}: {message}")
        self.status = status


class ApiClient:
    """Thread-safe, because each request has its own connection. All methods raise `ApiError`."""

    def __init__(self, port: int, ca_file: str, pair: CertKeyPair) -> None:
        self._port = port
        self._context = ssl.create_default_context(cafile=ca_file)
        self._context.load_cert_chain(pair.cert, pair.key)

    def request(self, method: str, path: str, body: Any = None) -> Any:
        with self._open_response(method, path, body) as response:
            return json.load(response)

    def get(self, path: str, query: dict[str, Any] | None = None) -> Any:
        return self.request("GET", f"{path}?{urlencode(query or {})}")

    def get_text(self, path: str) -> str:
        with self._open_response("GET", path) as response:
            return response.read().decode()

    def list_pages(self, path: str, page_size: int) -> list[Any]:
        pages = [self.get(path, {"limit": page_size})]
        while token := pages[-1]["metadata"].get("continue"):
            pages.append(self.get(path, {"limit": page_size, "continue": token}))
        return pages

    def watch(self, path: str, revision: int) -> Iterator[Any]:
        """Yield the events after ``revision`` until the server ends the watch."""
        query = {
            "watch": "true",
            "allowWatchBookmarks": "true",
            "resourceVersion": revision,
            "timeoutSeconds": WATCH_TIMEOUT_SECONDS,
        }
        with self._open_response("GET", f"{path}?{urlencode(query)}") as response:
            for event in map(json.loads, response):
                if event["type"] == "ERROR":
                    raise ApiError(event["object"]["code"], event["object"]["message"])
                yield event

    @contextmanager
    def _open_response(
        self, method: str, path: str, body: Any = None
    ) -> Iterator[http.client.HTTPResponse]:
        content_type = "application/merge-patch+json" if method == "PATCH" else "application/json"
        payload = None if body is None else json.dumps(body)
        connection = http.client.HTTPSConnection(
            "127.0.0.1", self._port, timeout=SOCKET_TIMEOUT_SECONDS, context=self._context
        )
        try:
            with closing(connection):
                connection.request(method, path, payload, {"Content-Type": content_type})
                response = connection.getresponse()
                if response.status >= http.client.BAD_REQUEST:
                    raise ApiError(response.status, response.read().decode().strip())
                yield response
        except (OSError, http.client.HTTPException, json.JSONDecodeError) as error:
            raise ApiError(0, repr(error)) from error
