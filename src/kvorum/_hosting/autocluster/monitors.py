"""Threads that notice changes around a node, at any stage. The next process then starts over."""

from __future__ import annotations

from contextlib import suppress
from typing import Final, NoReturn

from kvorum._hosting.attachment import reports
from kvorum._hosting.autocluster.bootstrap_protocol import is_successor
from kvorum._hosting.autocluster.local_node import POLL_SECONDS, LocalNode

_LOOKUP_INTERVAL_SECONDS: Final = 10.0


def watch_directory(node: LocalNode) -> NoReturn:
    """Exit if the directory is deleted or recovered."""
    recovery = node.member_dir.recovery
    while not node.member_dir.is_deleted():
        with suppress(OSError, ValueError):
            if recovery.is_running() or is_successor(recovery.read_token(), node.state.cluster):
                node.restart("this instance is being recovered")
            runtime = node.runtime
            if runtime.is_serving and runtime.successor:
                node.follow_successor(runtime.successor)
        node.io.sleep(POLL_SECONDS)
    node.io.sleep(2 * POLL_SECONDS)  # a member notices it, too, and hands over its leadership
    node.report_directory_deleted()
    node.io.exit(1)


def watch_addresses(node: LocalNode) -> NoReturn:
    """Repeat the lookups from which the node has chosen its address. Also exchange statuses for a
    member that serves, whose own work must not wait for slow lookups or dead machines."""
    while True:
        node.wait_until_callback_needed(_LOOKUP_INTERVAL_SECONDS)
        if node.runtime.is_serving and (conflict := node.find_conflict(node.poll_peers())):
            node.apps.report(reports.Warn(conflict))
        # One odd response must not stop a member that works, unless it has yet to take its name.
        # Serving is not enough, because a copy's name may lead to its original's member.
        runtime = node.runtime
        is_working = runtime.is_serving and runtime.is_ready
        is_settled = is_working and (node.address_list.is_dns or node.address in runtime.view)
        if is_settled or node.options.address or node.apps.is_leaving:
            continue
        listed = node.address_list.look_up(node.io)
        local = [entry.address for entry in listed if entry.local_ips]
        if len(local) == 1 and node.address not in local:
            node.restart(f"this machine now has the address {local[0]}")


def watch_backups(node: LocalNode) -> None:
    """Tell the applications when the member's backups fail."""
    while not node.runtime.is_serving:
        node.io.sleep(POLL_SECONDS)
    node.io.monitor_backups(
        node.access, node.address, lambda text: node.apps.report(reports.Warn(text))
    )
