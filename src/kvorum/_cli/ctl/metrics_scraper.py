"""Reads the metrics of a member from its client URL."""

from __future__ import annotations

import re
import socket
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from typing import Final

from kvorum._cli.ctl.connection import TlsFlags
from kvorum._cli.framework.argparser import Invocation
from kvorum._wire.net.unix_sockets import shorten_socket_path
from kvorum._wire.net.urls import URL
from kvorum.client.errors import Unavailable

_TIMEOUT_SECONDS: Final = 5.0
_SAMPLE_PATTERN: Final = re.compile(r"^([a-zA-Z_:][\w:]*)(\{.*\})? (\S+)", re.MULTILINE)
_BUCKET_BOUND_PATTERN: Final = re.compile(r'le="([^"]+)"')


class ScrapedMetrics:
    def __init__(self, text: str) -> None:
        self._samples = [
            (name, labels, float(value)) for name, labels, value in _SAMPLE_PATTERN.findall(text)
        ]

    def sum_samples(self, name: str, *, label: str = "") -> float:
        """Return the sum of a metric's samples: all, or only those with a label such as
        ``a="b"``."""
        return sum(
            value for metric, labels, value in self._samples if metric == name and label in labels
        )

    def get_buckets(self, name: str) -> list[tuple[float, float]]:
        """Return the upper bounds of a histogram's buckets with their cumulative counts."""
        return [
            (float(bound.replace("+Inf", "inf")), value)
            for metric, labels, value in self._samples
            if metric == f"{name}_bucket"
            for bound in _BUCKET_BOUND_PATTERN.findall(labels)
        ]

    @property
    def is_kvorum(self) -> bool:
        """Whether the member runs Kvorum."""
        return any(name.startswith("kvorum_") for name, _, _ in self._samples)


def compute_histogram_quantile(
    before: ScrapedMetrics, after: ScrapedMetrics, name: str, quantile: float
) -> float | None:
    """Return a quantile of a histogram's observations between two samples; None if there were
    none."""
    earlier = dict(before.get_buckets(name))
    deltas = [(bound, count - earlier.get(bound, 0.0)) for bound, count in after.get_buckets(name)]
    rank = quantile * deltas[-1][1] if deltas else 0.0
    if rank <= 0:
        return None
    # The last bucket has no upper bound, so the result is at least the previous bound.
    lower = below = 0.0
    for bound, count in deltas[:-1]:
        if count >= rank:
            return lower + (bound - lower) * (rank - below) / (count - below)
        lower, below = bound, count
    return lower


class _UnixConnection(HTTPConnection):
    def __init__(self, path: str) -> None:
        super().__init__("localhost")
        self._path = path

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.settimeout(_TIMEOUT_SECONDS)
        with shorten_socket_path(self._path) as path:
            self.sock.connect(path)


def scrape_metrics(invocation: Invocation, url: URL) -> ScrapedMetrics:
    """Fetch the metrics of the member at ``url``. Blocks. Raises Unavailable."""
    if url.is_unix and url.is_tls:
        raise Unavailable("cannot read metrics from a unix socket with TLS")
    connection: HTTPConnection
    if url.is_unix:
        connection = _UnixConnection(url.socket_path)
    elif url.is_tls:
        context = TlsFlags.from_invocation(invocation).load_credentials().context
        # The context offers HTTP/2, which http.client does not support.
        context.set_alpn_protocols(["http/1.1"])
        connection = HTTPSConnection(url.host, url.port, timeout=_TIMEOUT_SECONDS, context=context)
    else:
        connection = HTTPConnection(url.host, url.port, timeout=_TIMEOUT_SECONDS)
    try:
        connection.request("GET", "/metrics")
        reply = connection.getresponse()
        text = reply.read().decode()
    except (OSError, HTTPException) as error:
        raise Unavailable(f"cannot read metrics from {url}: {error}") from None
    finally:
        connection.close()
    if reply.status != 200:
        raise Unavailable(f"cannot read metrics from {url}: HTTP status {reply.status}")
    return ScrapedMetrics(text)
