"""Track whether a peer can be reached, and since when."""

from __future__ import annotations

from collections.abc import Callable

from kvorum._common.log import Logger
from kvorum._common.metrics.definitions import PeerMetrics
from kvorum._common.types import MemberID


class PeerStatus:
    """Whether a peer is active: from the first success until a failure after which no connection to
    it works. An open stream or a response to a post counts as a success.

    In etcd, any failure makes a peer inactive. But a member that cannot connect to its peers,
    because of a firewall or a certificate, keeps failing, although everything works over the
    streams that the peers have opened.
    """

    def __init__(
        self,
        local_id: MemberID,
        peer: MemberID,
        metrics: PeerMetrics,
        clock: Callable[[], float],
        lg: Logger,
    ) -> None:
        self.active_since: float | None = None
        """The loop time at which the peer became active, or None while it is inactive."""
        self.has_working_stream: Callable[[], bool] = lambda: False
        """Whether there is a working stream in either direction."""
        self._peer = f"{peer:x}"
        self._clock = clock
        self._lg = lg
        self._labels = (f"{local_id:x}", self._peer)
        self._active_gauge = metrics.active.with_labels(*self._labels)
        self._disconnect_counter = metrics.disconnected.with_labels(*self._labels)

    @property
    def is_active(self) -> bool:
        return self.active_since is not None

    def activate(self) -> None:
        if self.active_since is None:
            self.active_since = self._clock()
            self._active_gauge.value = 1
            self._lg.info("peer became active", peer_id=self._peer)

    def deactivate(self, action: str, source: str, reason: object) -> None:
        """Record that ``action`` (dial, read, write, post) has failed on ``source``, a stream or
        the pipeline."""
        error = f"failed to {action} {self._peer} on {source} ({reason})"
        if self.has_working_stream():
            self._lg.debug(
                "peer is still reachable over another connection", peer_id=self._peer, error=error
            )
            self.activate()
            return
        if self.active_since is None:
            self._lg.debug("peer deactivated again", peer_id=self._peer, error=error)
            return
        self.active_since = None
        self._active_gauge.value = 0
        self._disconnect_counter.value += 1
        self._lg.warn(
            "peer became inactive (message send to peer failed)", peer_id=self._peer, error=error
        )

    def stop(self) -> None:
        """End the connection from this side. The peer becomes inactive, but this does not count as
        a failure."""
        self.active_since = None
        self._active_gauge.value = 0
