"""Threads that notice changes around a node, at any stage. The next process then starts over."""

from __future__ import annotations

import os
import time
from contextlib import suppress
from typing import Final, NoReturn

from kvorum.autocluster.bootstrap_protocol import is_successor
from kvorum.autocluster.local_node import POLL_SECONDS, LocalNode
from kvorum.net.urls import is_ip

_LOOKUP_INTERVAL_SECONDS: Final = 10.0
STALE_DNS_SECONDS: Final = 60.0
"""How long a node keeps its name although another listed name leads to its machine."""


def watch_directory(node: LocalNode) -> NoReturn:
    """Exit if the directory is deleted or recovered."""
    recovery = node.member_dir.recovery
    while not node.member_dir.is_deleted():
        with suppress(OSError, ValueError):
            if recovery.is_running() or is_successor(recovery.read_token(), node.state.cluster):
                node.restart("this instance is being recovered")
            if node.is_serving and (successor := node.exchanger.successor):
                node.follow_successor(successor)
        time.sleep(POLL_SECONDS)
    time.sleep(2 * POLL_SECONDS)  # a member notices it, too, and hands over its leadership
    node.report_directory_deleted()
    os._exit(1)


def watch_addresses(node: LocalNode) -> NoReturn:
    """Repeat the lookups from which the node has chosen its address. Also exchange statuses for a
    member that serves, whose own work must not wait for slow lookups or dead machines."""
    confirmed_at = time.monotonic()
    while True:
        time.sleep(_LOOKUP_INTERVAL_SECONDS)
        if node.is_serving and (conflict := node.find_conflict(node.poll_peers())):
            node.apps.report("warning", conflict)
        if node.options.address or node.apps.is_leaving:
            continue
        listed = node.address_list.look_up()
        node.check_own_name(listed)
        local = [entry.address for entry in listed if entry.local_ips]
        has_name = any(entry.address == node.address and not is_ip(entry.host) for entry in listed)
        if len(local) != 1 or node.address in local:
            confirmed_at = time.monotonic()
        elif not has_name or time.monotonic() - confirmed_at > STALE_DNS_SECONDS:
            node.move_to(local[0])
