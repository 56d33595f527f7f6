"""Timeouts for the responses of a connection's peer."""

from __future__ import annotations

from typing import Final

from kvorum._wire.http2.core.frames import ErrorCode, Http2ConnectionError, encode_ping
from kvorum._wire.http2.core.limits import Limits

_NEVER: Final = float("inf")
_KEEPALIVE_PING: Final = b"kvorum\0k"


class ConnectionTimeouts:
    """The base class of ``BaseHttp2Connection``, which adds frames and streams."""

    def __init__(self, limits: Limits, now: float) -> None:
        self.limits = limits
        self.now = now
        self.started_at = now
        self.last_read = now
        # When ``check_timeouts`` must be called; infinity if there is nothing to wait for.
        self.next_check = _NEVER
        # When the last keepalive PING was sent.
        self._ping_at = -1.0

    def terminate(self, error: Http2ConnectionError) -> None:
        raise NotImplementedError

    def queue_frames(self, data: bytes) -> None:
        raise NotImplementedError

    def schedule_timeout_check(self, when: float) -> None:
        """Ensure that ``check_timeouts`` is called at this time or earlier."""
        self.next_check = min(self.next_check, when)

    def terminate_if_overdue(
        self, deadline: float, reason: str, code: ErrorCode = ErrorCode.SETTINGS_TIMEOUT
    ) -> None:
        """Close the connection if ``deadline`` has passed; otherwise, check again then."""
        if deadline <= self.now:
            self.terminate(Http2ConnectionError(code, reason))
        else:
            self.schedule_timeout_check(deadline)

    def check_keepalive(self, may_ping: bool) -> None:
        """After a long time without data, check with a PING whether the peer still responds."""
        limits, now = self.limits, self.now
        if not limits.keepalive_interval:
            return
        deadline = self.last_read + limits.keepalive_interval
        # Anything read since the last PING shows that the peer is alive.
        if self._ping_at > self.last_read:
            if limits.keepalive_timeout:
                ack_deadline = self._ping_at + limits.keepalive_timeout
                self.terminate_if_overdue(ack_deadline, "no response to keepalive ping")
            else:
                self.schedule_timeout_check(now + limits.keepalive_interval)
        elif deadline > now:
            self.schedule_timeout_check(deadline)
        elif may_ping:
            self._ping_at = now
            self.queue_frames(encode_ping(_KEEPALIVE_PING))
            self.schedule_timeout_check(
                now + min(limits.keepalive_timeout, limits.keepalive_interval)
            )
        else:
            self.schedule_timeout_check(now + limits.keepalive_interval)
