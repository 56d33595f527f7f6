"""The URLs of one peer. If one fails, the next is used."""

from __future__ import annotations

from collections.abc import Iterable

from kvorum._wire.net.urls import URL, parse_url


class URLPicker:
    """Picks the same URL until `mark_unreachable` is called for it."""

    def __init__(self, urls: Iterable[str]) -> None:
        """Raises ValueError for an invalid URL, or if there is none."""
        self.update(urls)

    def update(self, urls: Iterable[str]) -> None:
        """Replace the URLs. Raises ValueError for an invalid URL, or if there is none."""
        parsed = tuple(map(parse_url, urls))
        if not parsed:
            raise ValueError("a peer needs at least one URL")
        self.urls = parsed
        self._picked = 0

    def pick(self) -> URL:
        return self.urls[self._picked]

    def mark_unreachable(self, url: URL) -> None:
        """Switch to the next URL, unless another failed request has already done so, or the URLs
        were replaced."""
        if url == self.urls[self._picked]:
            self._picked = (self._picked + 1) % len(self.urls)
