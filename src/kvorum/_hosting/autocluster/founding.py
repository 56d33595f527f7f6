"""Gives an initial member its data: that of a new, empty cluster, or that of the backups."""

from __future__ import annotations

import json
from typing import Final

from kvorum._hosting.attachment import reports
from kvorum._hosting.attachment.public_secrets import describe_refusal
from kvorum._hosting.autocluster.bootstrap_protocol import (
    BootstrapProposal,
    PersistentNodeState,
    get_directory_id,
)
from kvorum._hosting.autocluster.local_node import LocalNode, build_proposed_cluster
from kvorum._hosting.daemon.attached_app_processes import DataLostError
from kvorum._hosting.provisioning.errors import SetupError
from kvorum._member.bootstrap.initial_cluster import InitialCluster
from kvorum._member.server.errors import AlreadyBootstrappedError, MemberRemovedError

STORING_FIRST_BACKUP: Final = "this instance is storing the cluster's first backup in backup_to"
_REFUSAL_DELAY_SECONDS: Final = 1.0
"""The other nodes must see this one to come to the same conclusion, or they keep waiting for it."""


def choose_backup(node: LocalNode) -> str:
    """Return the `BootstrapProposal.backup` for the archive as it is now. Raises `SetupError`."""
    if not node.options.restore_from:
        node.io.check_archive_unused(node.options.backup_to)
        return ""
    plan = node.io.plan_restore(node.member_dir, node.options, node.known.id)
    return "" if plan is None else json.dumps(plan)


def refuse_public_secret(node: LocalNode) -> None:
    """Call this before the node agrees to a cluster that is not restored. Raises `DataLostError`,
    which also fails an application that does not wait, because no retry can help."""
    if problem := node.options.secret_problem:
        node.io.sleep(_REFUSAL_DELAY_SECONDS)
        raise DataLostError(describe_refusal(problem))


def complete_proposal(node: LocalNode, state: PersistentNodeState) -> PersistentNodeState:
    """Add the password to a restore that this node has just proposed."""
    proposal = state.proposal
    if proposal is None or node.state.proposal or not proposal.backup or proposal.password_hash:
        return state
    password_hash = node.io.hash_password(node.access.password, proposal.token)
    return state._replace(proposal=proposal._replace(password_hash=password_hash))


def found_cluster(node: LocalNode, proposal: BootstrapProposal) -> bool:
    """Create the member's data. This can be repeated after an interruption. Return False if the
    member was down for too long, or has lost its data. Raises `SetupError`, and the errors of the
    client and of `kvorum.embed.run`."""
    proposed = proposal.find_member(get_directory_id(node.state.name))
    assert proposed is not None
    cluster = build_proposed_cluster(proposal, proposed[1])
    try:
        if proposal.backup:
            _restore(node, proposal, cluster)
        else:
            _create_empty(node, cluster)
    except (MemberRemovedError, AlreadyBootstrappedError):
        return False
    return True


def _create_empty(node: LocalNode, cluster: InitialCluster) -> None:
    node.write_member_config(
        {
            "name": cluster.name,
            "initial-advertise-peer-urls": str(cluster.members[cluster.name][0]),
            "initial-cluster": str(cluster),
            "initial-cluster-state": "new",
            "initial-cluster-token": cluster.token,
        }
    )
    if node.options.restore_from and not node.member_dir.has_wal():
        node.apps.report(reports.Warn("restore_from has no backups, so the new cluster is empty"))
    node.begin("the first members are starting")
    node.io.secure_new_cluster(
        node.member_dir, node.access, node.options.settings, node.locate_peers
    )
    if node.options.restore_from and node.options.backup_to:
        node.begin(STORING_FIRST_BACKUP)
        # Otherwise, a loss in the first seconds would leave changes without a full backup.
        node.io.store_first_backup(node.member_dir)


def _restore(node: LocalNode, proposal: BootstrapProposal, cluster: InitialCluster) -> None:
    from kvorum._hosting.provisioning.archive_restore import RestorePlan

    plan = RestorePlan(*json.loads(proposal.backup))
    if not node.member_dir.has_wal():
        if not node.options.restore_from:
            raise SetupError(
                "this instance has agreed to restore a backup: pass restore_from again"
            )
        node.begin("this instance is restoring the backups")
        node.io.restore(node.member_dir, node.options, plan, cluster, proposal.password_hash)
    node.apps.report(reports.Warn(f"restored {plan.describe()}"))
