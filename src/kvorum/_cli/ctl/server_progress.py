"""Helpers for commands that wait while a member works through its whole database.

The percentage comes from the member's ``/metrics``, so for etcd members only the elapsed time is
shown.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from kvorum._cli.framework.argparser import Invocation
from kvorum._cli.framework.progress_bar import show_progress
from kvorum.client.errors import Error, Unavailable

if TYPE_CHECKING:
    from kvorum._wire.net.urls import URL

_METRIC: Final = "kvorum_operation_progress_ratio"
_POLL_SECONDS: Final = 0.5
"""Seconds between two requests for a member's metrics."""


@contextmanager
def show_server_progress(
    invocation: Invocation, label: str, operation: str, urls: Sequence[URL]
) -> Iterator[None]:
    """Show the progress of an operation on the slowest of these members. If their metrics do not
    have it, as with etcd, show only the elapsed time."""
    fractions: dict[URL, float | None] = {}
    finished = threading.Event()

    def poll(url: URL) -> None:
        while not finished.wait(_POLL_SECONDS):
            fractions[url] = _fetch_fraction(invocation, url, operation)

    def measure() -> float | None:
        return min((one for one in list(fractions.values()) if one is not None), default=None)

    for url in urls if sys.stderr.isatty() else ():
        threading.Thread(target=poll, args=(url,), daemon=True).start()
    try:
        with show_progress(label, measure):
            yield
    finally:
        finished.set()


def _fetch_fraction(invocation: Invocation, url: URL, operation: str) -> float | None:
    from kvorum._cli.ctl.metrics_scraper import scrape_metrics  # slow to import

    try:
        metrics = scrape_metrics(invocation, url)
    except Unavailable:
        return None
    # There is no sample before the member has started, or after it has finished.
    return metrics.sum_samples(_METRIC, label=f'operation="{operation}"') or None


def get_timeout_hint(error: Error) -> str:
    """Return advice if a long operation has timed out; otherwise, an empty string."""
    if error.code != "DEADLINE_EXCEEDED":
        return ""
    return (
        "This can take minutes on a large database, and the member may still be working on it."
        " To wait longer, add --command-timeout=30m."
    )
