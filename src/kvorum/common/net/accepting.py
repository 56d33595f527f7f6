"""The interface between a listener and an acceptor in front of it."""

from __future__ import annotations

import asyncio
import resource
from collections.abc import Callable
from typing import Final

BACKLOG: Final = 1024
"""Maximum number of connections that may wait to be accepted on each socket."""

MakeProtocol = Callable[[], asyncio.Protocol]
HasRoom = Callable[[asyncio.BaseTransport], bool]
"""Whether another connection can be accepted."""
Accept = Callable[[MakeProtocol, HasRoom], MakeProtocol]
"""Creates the protocols of a listener whose connections first have to complete a step, such as a
TLS handshake. Afterwards, they continue with a protocol created by the argument."""


def has_spare_files(transport: asyncio.BaseTransport, spare: int) -> bool:
    """Whether a new connection leaves ``spare`` file descriptors, such as for new segments of the
    log. The system always assigns the lowest free one, so this limits all listeners together."""
    most = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    number: int = transport.get_extra_info("socket").fileno()
    return most == resource.RLIM_INFINITY or number < most - min(spare, most // 2)
