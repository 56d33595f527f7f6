"""Takes a node through its stages, and then runs its member like ``kvorum --config-file``."""

from __future__ import annotations

import os
import sys
from contextlib import closing
from functools import partial

from kvorum._common.exit_codes import EXIT_LOG_LOST
from kvorum._hosting.attachment import reports
from kvorum._hosting.attachment.ipc import JoinOptions
from kvorum._hosting.attachment.restart_policy import RETRY_SECONDS
from kvorum._hosting.autocluster import monitors
from kvorum._hosting.autocluster.bootstrap_protocol import NodeLifecycleStage
from kvorum._hosting.autocluster.founding import STORING_FIRST_BACKUP, found_cluster
from kvorum._hosting.autocluster.local_node import LocalNode
from kvorum._hosting.autocluster.membership_controller import REMOVED_MESSAGE, MembershipController
from kvorum._hosting.autocluster.node_addresses import peer_url_for
from kvorum._hosting.autocluster.standby import Standby
from kvorum._hosting.autocluster.standby_gateway import forward_clients
from kvorum._hosting.autocluster.system_io import SystemIO
from kvorum._hosting.daemon import process_setup
from kvorum._hosting.daemon.attached_app_processes import (
    AttachedAppProcesses,
    DataLostError,
    run_and_report_errors,
)
from kvorum._hosting.provisioning.default_settings import build_join_settings


def main() -> int:
    process_setup.configure_signals()
    return run_and_report_errors(
        AttachedAppProcesses(JoinOptions), lambda apps: run_node(LocalNode(apps, SystemIO()))
    )


def run_node(node: LocalNode) -> int:
    """Return the process's exit code."""
    node.io.start_thread("data-dir-monitor", partial(monitors.watch_directory, node))
    node.io.start_thread("address-monitor", partial(monitors.watch_addresses, node))
    node.member_dir.save_secret_problem(problem := node.options.secret_problem)
    if problem:
        node.apps.report(reports.Warn(f"{problem}, so it may be public. A new cluster refuses it"))
    try:
        with closing(Standby(node)) as standby:
            initial_cluster = _become_member(node, standby)
        node.io.start_thread("membership-controller", MembershipController(node).run)
        if node.state.proposal is not None:
            if not found_cluster(node, node.state.proposal):
                node.rejoin(REMOVED_MESSAGE)
            node.enter_stage(NodeLifecycleStage.MEMBER)
        node.write_member_config(build_join_settings(initial_cluster))
        return _run_member(node)
    except Exception:  # without its files, any step can fail in any way
        if not node.member_dir.is_deleted():
            raise
        node.report_directory_deleted()
        return 1


def _become_member(node: LocalNode, standby: Standby) -> str:
    """Return ``--initial-cluster`` once the node has a member to run."""
    while True:
        state = node.state
        if state.stage in (NodeLifecycleStage.EMPTY, NodeLifecycleStage.PREPARED):
            standby.find_or_create_cluster()
            continue
        if not node.options.accepts_cluster(state.cluster):
            raise DataLostError(
                "this program's cluster was replaced by a new one: restart the program"
            )
        node.apps.report(reports.Cluster(state.cluster))
        if state.stage is NodeLifecycleStage.STANDBY:
            with forward_clients(node):
                initial_cluster = standby.wait_until_added_as_learner()
            if initial_cluster:
                node.apps.report_waiting("this instance is becoming a member")
                node.enter_stage(NodeLifecycleStage.MEMBER)
                return initial_cluster
        elif state.proposal or node.member_dir.has_wal():
            standby.wait_until_no_conflict()
            return f"{state.name}={peer_url_for(node.address)}"  # the log has the others
        else:
            standby.wait_for_majority(
                "This instance's log is missing: if you put it back, restart the program"
            )
            if node.state.has_member and not node.member_dir.has_wal():
                node.enter_stage(NodeLifecycleStage.STANDBY)


def _run_member(node: LocalNode) -> int:
    if node.options.backup_to:
        node.io.start_thread("backup-monitor", partial(monitors.watch_backups, node))
    log_file, reasons = node.member_dir.log_file, []
    if node.options.backup_to and node.member_dir.has_wal() and not node.member_dir.has_served():
        node.begin(STORING_FIRST_BACKUP)
    else:
        node.begin(f"the member is loading its data, and looking up the others (see {log_file})")

    def on_member_exit(error: str) -> None:
        reasons.append(f"the member stopped: {error} (see {log_file})")
        node.apps.report(reports.Failed(reasons[-1]))

    code = node.io.run_member(
        node.member_dir,
        node.locate_peers,
        on_member_exit,
        lambda message: node.apps.report(reports.Failed(message)),
    )
    if code == EXIT_LOG_LOST and not node.is_only_node():
        problem = f"This instance's log is lost or damaged (see {log_file})"
        node.apps.report(reports.Warn(f"{problem}. It joins again once a majority is running"))
        Standby(node).wait_for_majority(problem)
    elif code:
        # A new member fails to start if the member list has just changed. The node then retries.
        if reasons and node.member_dir.has_wal():
            # Keep telling the other nodes why, until the next attempt.
            node.set_start_problem(f"Here, {reasons[-1]}")
            node.apps.report(reports.Refused(reasons[-1]))
            node.io.sleep(RETRY_SECONDS)
        return code
    # Otherwise, only a removal stops the member.
    return node.rejoin("this instance joins as a new member" if code else REMOVED_MESSAGE)


if __name__ == "__main__":
    code = main()
    sys.stderr.flush()
    os._exit(code)  # do not wait for status exchanges that are in flight
