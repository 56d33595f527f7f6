"""Timeouts for a connection's peer: for its responses, and for reading what it has requested."""

from __future__ import annotations

from typing import Final

from kvorum.common.h2.core.frames import ConnectionFault, ErrorCode, ping
from kvorum.common.h2.core.limits import Limits

_NEVER: Final = float("inf")
_KEEPALIVE_PING: Final = b"kvorum\0k"


class TimeLimits:
    """The base class of ``Endpoint``, which adds frames and streams."""

    def __init__(self, limits: Limits, now: float) -> None:
        self.limits = limits
        self.now = now
        self.began = now
        self.last_read = now
        # When ``tick`` must be called; infinity if there is nothing to wait for.
        self.next_check = _NEVER
        # The sum of all streams' backlogs, in bytes.
        self.backlog = 0
        # The memory that they use. A piece counts in full until its last byte is sent.
        self.backlog_memory = 0
        # Since when a large backlog has not shrunk, and the value of ``data_sent`` at that time.
        self._unread_since: float | None = None
        self._unread_mark = 0
        # When the last keepalive PING was sent.
        self._ping_at = -1.0

    def terminate(self, fault: ConnectionFault) -> None:
        raise NotImplementedError

    def send(self, data: bytes) -> None:
        raise NotImplementedError

    @property
    def data_sent(self) -> int:
        """The number of DATA bytes sent so far."""
        raise NotImplementedError

    def set_check(self, at: float) -> None:
        """Ensure that ``tick`` is called at this time or earlier."""
        self.next_check = min(self.next_check, at)

    def cut_if_due(
        self, due: float, reason: str, code: ErrorCode = ErrorCode.SETTINGS_TIMEOUT
    ) -> None:
        """Close the connection if the time ``due`` has passed; otherwise, check again then."""
        if due <= self.now:
            self.terminate(ConnectionFault(code, reason))
        else:
            self.set_check(due)

    def keep_alive(self, may_ping: bool) -> None:
        """After a long time without data, check with a PING whether the peer still responds."""
        limits, now = self.limits, self.now
        if not limits.keepalive_interval:
            return
        due = self.last_read + limits.keepalive_interval
        # Anything read since the last PING shows that the peer is alive.
        if self._ping_at > self.last_read:
            if limits.keepalive_timeout:
                answered_by = self._ping_at + limits.keepalive_timeout
                self.cut_if_due(answered_by, "no response to keepalive ping")
            else:
                self.set_check(now + limits.keepalive_interval)
        elif due > now:
            self.set_check(due)
        elif may_ping:
            self._ping_at = now
            self.send(ping(_KEEPALIVE_PING))
            self.set_check(now + min(limits.keepalive_timeout, limits.keepalive_interval))
        else:
            self.set_check(now + limits.keepalive_interval)

    def check_backlog(self, alone: bool) -> None:
        """Enforce the limits of the backlog after it has grown. ``alone`` means that it was empty
        before, because a single message may exceed ``max_send_backlog``."""
        limits = self.limits
        if self.backlog > limits.max_send_backlog and not alone:
            self.terminate(_unread())
        elif self.backlog > limits.max_unsent and self._unread_since is None:
            self._unread_since = self.now
            self._unread_mark = self.data_sent
            self.set_check(self.now + limits.write_stall_timeout)

    def check_unread(self) -> None:
        """Disconnect a peer whose large backlog has not shrunk for ``write_stall_timeout``
        seconds."""
        since, limits = self._unread_since, self.limits
        if since is None:
            return
        if self.backlog <= limits.max_unsent:
            self._unread_since = None
            return
        # The peer reads, although slowly, so restart the timeout.
        if self.data_sent != self._unread_mark:
            self._unread_since = since = self.now
            self._unread_mark = self.data_sent
        due = since + limits.write_stall_timeout
        if due <= self.now:
            self.terminate(_unread())
        else:
            self.set_check(due)


def _unread() -> ConnectionFault:
    return ConnectionFault(ErrorCode.ENHANCE_YOUR_CALM, "responses are not being read")
