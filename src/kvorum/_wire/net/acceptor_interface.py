"""The interface between a listener and an acceptor in front of it."""

from __future__ import annotations

import asyncio
import resource
from collections.abc import Callable
from typing import Final

LISTEN_BACKLOG: Final = 1024
"""Maximum number of connections that may wait to be accepted on each socket."""

ProtocolFactory = Callable[[], asyncio.Protocol]
CapacityCheck = Callable[[asyncio.BaseTransport], bool]
"""Whether another connection can be accepted."""
ProtocolFactoryWrapper = Callable[[ProtocolFactory, CapacityCheck], ProtocolFactory]
"""Creates the protocols of a listener whose connections first have to complete a step, such as a
TLS handshake. Afterwards, they continue with a protocol created by the argument."""


def has_enough_free_fds(transport: asyncio.BaseTransport, reserved: int) -> bool:
    """Whether a new connection leaves ``reserved`` file descriptors, such as for new segments of
    the log. The system always assigns the lowest free one, so this limits all listeners
    together."""
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    fd: int = transport.get_extra_info("socket").fileno()
    return limit == resource.RLIM_INFINITY or fd < limit - min(reserved, limit // 2)
