"""Takes a node through its stages, and then runs its member like ``kvorum --config-file``."""

from __future__ import annotations

import os
import sys
import time

from kvorum.autocluster.attached_app_processes import AttachedAppProcesses
from kvorum.autocluster.bootstrap_protocol import NodeLifecycleStage
from kvorum.autocluster.founding import found_cluster
from kvorum.autocluster.local_node import AlreadyRunningError, ClusterLostError, LocalNode
from kvorum.autocluster.membership_controller import REMOVED_MESSAGE, MembershipController
from kvorum.autocluster.node_addresses import peer_url_for
from kvorum.autocluster.standby import (
    find_or_create_cluster,
    wait_for_majority,
    wait_until_added_as_learner,
)
from kvorum.common.exit_codes import EXIT_LOG_LOST
from kvorum.common.supervision import start_thread_with_restarts
from kvorum.daemon import process_setup
from kvorum.daemon.startup import start_from_args
from kvorum.embed.join_ipc import RETRY_SECONDS
from kvorum.member.ipc.exit_report import MemberExitReport
from kvorum.provisioning.default_settings import build_join_settings
from kvorum.provisioning.errors import SetupError


def main() -> int:
    """Return the exit code. The applications restart this process, unless they are leaving."""
    process_setup.configure_signals()
    apps = AttachedAppProcesses()
    try:
        return _run_node(LocalNode(apps))
    except AlreadyRunningError:
        apps.report("restart", "another process runs this instance's member")
        return 0
    except ClusterLostError as loss_error:
        apps.report("lost", str(loss_error))
    except SetupError as setup_error:
        apps.report("refused", str(setup_error))
    except OSError as error:
        apps.report("refused", f"{error.filename or apps.options.data_dir}: {error.strerror}")
    return 1


def _run_node(node: LocalNode) -> int:
    try:
        node.write_member_config(build_join_settings(_become_member(node)))
        return _run_member(node)
    except Exception:  # without its files, any step can fail in any way
        if not node.is_directory_deleted():
            raise
        node.report_directory_deleted()
        return 1


def _become_member(node: LocalNode) -> str:
    """Return ``--initial-cluster`` once the node has a member to run."""
    find_or_create_cluster(node)
    if node.state.proposal is not None:
        found_cluster(node, node.state.proposal)
    if node.state.stage is NodeLifecycleStage.MEMBER:
        if not node.has_wal():
            wait_for_majority(
                node, "This instance's log is missing: if you put it back, restart the program"
            )
        if node.has_wal():
            return f"{node.state.name}={peer_url_for(node.address)}"  # the log has the others
    node.enter_stage(NodeLifecycleStage.STANDBY)
    cluster = wait_until_added_as_learner(node)
    node.enter_stage(NodeLifecycleStage.MEMBER)
    return cluster


def _run_member(node: LocalNode) -> int:
    controller = MembershipController(node)
    node.apps.is_member_needed = controller.is_member_needed
    start_thread_with_restarts("membership-controller", controller.run)

    log_file, reasons = node.member_dir.log_file, []

    def on_member_exit(exit_report: MemberExitReport) -> None:
        reasons.append(f"the member stopped: {exit_report.error} (see {log_file})")
        node.apps.report("failed", reasons[-1])

    code = start_from_args(
        ["--config-file", node.member_dir.config_file],
        on_member_exit,
        lambda message: node.apps.report("failed", message),
    )
    if code == EXIT_LOG_LOST and not node.is_only_node():
        problem = f"This instance's log is lost or damaged (see {log_file})"
        node.apps.report("warning", f"{problem}. It joins again once a majority is running")
        wait_for_majority(node, problem)
    elif code:
        # A new member fails to start if the member list has just changed. The node then retries.
        if reasons and node.has_wal():
            # Keep telling the other nodes why, until the next attempt.
            node.start_problem = f"Here, {reasons[-1]}"
            node.apps.report("refused", reasons[-1])
            time.sleep(RETRY_SECONDS)
        return code
    # Otherwise, only a removal stops the member. The next process moves its files aside once it
    # sees the cluster serve, and joins as a learner.
    node.enter_stage(NodeLifecycleStage.STANDBY)
    node.apps.report("restart", "this instance joins as a new member" if code else REMOVED_MESSAGE)
    return 0


if __name__ == "__main__":
    code = main()
    sys.stderr.flush()
    os._exit(code)  # do not wait for status exchanges that are in flight
