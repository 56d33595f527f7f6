"""The steps of a differential run. Each step has a request, a method and a stream."""

from __future__ import annotations

import re
from dataclasses import dataclass
from enum import Enum
from typing import Any

from harness.grpc_client import KEEP_ALIVE_PATH, METHODS_BY_PATH, WATCH_PATH
from kvorum._wire.pb import etcdserverpb as pb


class StepKind(Enum):
    """The action that a step performs. CALL is a unary RPC, and the others are short procedures."""

    CALL = "call"
    WATCH_CREATE = "watch create"
    WATCH_CANCEL = "watch cancel"
    WATCH_PROGRESS = "watch progress"
    WATCH_RAW = "watch raw bytes"
    WATCH_CLOSE = "close watch stream"
    KEEP_ALIVE = "keep alive"
    GRANT_REVOKE = "grant and revoke"
    EXPIRE = "let a lease expire"
    BARRIER = "wait for all watches"


@dataclass(frozen=True, slots=True)
class RequestStep:
    """A request, along with the method to call and the stream to use."""

    kind: StepKind
    path: str = ""
    request: bytes = b""
    stream: int = 0
    watch_id: int = 0

    def describe(self) -> str:
        text = f"{self.kind.value} {self.path} stream={self.stream} watch_id={self.watch_id}"
        message = self.parse_request()
        summary = truncate_quoted_strings(str(message).replace("\n", " "))
        return f"{text}\n    bytes: {self.request[:400].hex()}\n    {{{summary}}}"

    def parse_request(self) -> Any:
        """Return the decoded request, or None if it is deliberately malformed."""
        message_type = _get_request_type(self)
        try:
            return None if message_type is None else message_type.FromString(self.request)
        except Exception:  # the protobuf library's own exception type is not public
            return None


def truncate_quoted_strings(text: str) -> str:
    """Truncate long quoted strings in ``text`` to keep reports readable."""
    return re.sub(r'("[^"]{60})[^"]{20,}"', r'\1..."', text)


_STREAM_REQUEST_TYPES = {WATCH_PATH: pb.WatchRequest, KEEP_ALIVE_PATH: pb.LeaseKeepAliveRequest}


def _get_request_type(step: RequestStep) -> Any:
    if step.path in METHODS_BY_PATH:
        return METHODS_BY_PATH[step.path].request
    return _STREAM_REQUEST_TYPES.get(step.path)
