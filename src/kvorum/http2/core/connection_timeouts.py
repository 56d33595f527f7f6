"""Timeouts for a connection's peer: for its responses, and for reading what it has requested."""

from __future__ import annotations

from typing import Final

from kvorum.http2.core.frames import ErrorCode, Http2ConnectionError, encode_ping
from kvorum.http2.core.limits import Limits

_NEVER: Final = float("inf")
_KEEPALIVE_PING: Final = b"kvorum\0k"


class ConnectionTimeoutTracker:
    """The base class of ``Endpoint``, which adds frames and streams."""

    def __init__(self, limits: Limits, now: float) -> None:
        self.limits = limits
        self.now = now
        self.started_at = now
        self.last_read = now
        # When ``check_timeouts`` must be called; infinity if there is nothing to wait for.
        self.next_check = _NEVER
        # The sum of all streams' backlogs, in bytes.
        self.backlog = 0
        # The memory that they use. A piece counts in full until its last byte is sent.
        self.backlog_memory = 0
        # Since when a large backlog has not shrunk, and the value of ``data_sent`` at that time.
        self._stalled_since: float | None = None
        self._sent_at_stall = 0
        # When the last keepalive PING was sent.
        self._ping_at = -1.0

    def terminate(self, error: Http2ConnectionError) -> None:
        raise NotImplementedError

    def queue_frames(self, data: bytes) -> None:
        raise NotImplementedError

    @property
    def data_sent(self) -> int:
        """The number of DATA bytes sent so far."""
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

    def enforce_backlog_limits(self, was_empty: bool) -> None:
        """Enforce the limits of the backlog after it has grown. ``was_empty`` means that it was
        empty before, because a single message may exceed ``max_send_backlog``."""
        limits = self.limits
        if self.backlog > limits.max_send_backlog and not was_empty:
            self.terminate(_make_slow_reader_error())
        elif self.backlog > limits.max_unsent and self._stalled_since is None:
            self._stalled_since = self.now
            self._sent_at_stall = self.data_sent
            self.schedule_timeout_check(self.now + limits.write_stall_timeout)

    def check_write_stall(self) -> None:
        """Disconnect a peer whose large backlog has not shrunk for ``write_stall_timeout``
        seconds."""
        since, limits = self._stalled_since, self.limits
        if since is None:
            return
        if self.backlog <= limits.max_unsent:
            self._stalled_since = None
            return
        # The peer reads, although slowly, so restart the timeout.
        if self.data_sent != self._sent_at_stall:
            self._stalled_since = since = self.now
            self._sent_at_stall = self.data_sent
        deadline = since + limits.write_stall_timeout
        if deadline <= self.now:
            self.terminate(_make_slow_reader_error())
        else:
            self.schedule_timeout_check(deadline)


def _make_slow_reader_error() -> Http2ConnectionError:
    return Http2ConnectionError(ErrorCode.ENHANCE_YOUR_CALM, "responses are not being read")
