"""Gives an initial member its data: that of a new, empty cluster, or that of the backups."""

from __future__ import annotations

import asyncio
import json
import secrets
from typing import TYPE_CHECKING, Final

from kvorum.autocluster.bootstrap_protocol import (
    BootstrapProposal,
    PersistentNodeState,
    get_directory_id,
)
from kvorum.autocluster.local_node import LocalNode, build_proposed_cluster
from kvorum.embed.app import reports
from kvorum.local_store.lease_deadlines import list_ended_leases
from kvorum.member.bootstrap.initial_cluster import InitialCluster
from kvorum.member.server.errors import AlreadyBootstrappedError, MemberRemovedError
from kvorum.provisioning.bootstrap import secure_new_cluster
from kvorum.provisioning.cluster_settings import choose_initial_settings
from kvorum.provisioning.errors import SetupError
from kvorum.provisioning.member_certificate import load_member_config

if TYPE_CHECKING:
    from kvorum.provisioning.archive_restore import RestoreSource

STORING_FIRST_BACKUP: Final = "this instance is storing the cluster's first backup in backup_to"


def choose_backup(node: LocalNode) -> str:
    """Return the `BootstrapProposal.backup` for the archive as it is now. Raises `SetupError`."""
    from kvorum.provisioning.archive_restore import plan_restore

    plan = plan_restore(_make_source(node), node.member_dir.path, remembered=node.known.id)
    return "" if plan is None else json.dumps(plan)


def complete_proposal(node: LocalNode, state: PersistentNodeState) -> PersistentNodeState:
    """Add the password to a restore that this node has just proposed."""
    proposal = state.proposal
    if proposal is None or node.state.proposal or not proposal.backup or proposal.password_hash:
        return state
    from kvorum.provisioning.successor import hash_password

    password_hash = hash_password(node.access.password, proposal.token)
    return state._replace(proposal=proposal._replace(password_hash=password_hash))


def _make_source(node: LocalNode) -> RestoreSource:
    from kvorum.backup.advice import Caller
    from kvorum.provisioning.archive_restore import RestoreSource

    if not node.options.restore_from:
        raise SetupError("this instance has agreed to restore a backup: pass restore_from again")
    keys = [credentials.signing_key.public_key for credentials in node.credentials]
    return RestoreSource(Caller.JOIN, node.options.restore_from, node.options.backup_to, keys)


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
    settings = choose_initial_settings(node.member_dir) | node.options.settings
    ended = list_ended_leases(node.member_dir.run_dir)  # of a local store
    # etcd requires the user root. Nobody needs its password, which an operator can change.
    secure_new_cluster(
        node.member_dir.config_file, node.access, secrets.token_hex(16), settings, ended
    )
    if node.options.restore_from and node.options.backup_to:
        from kvorum.provisioning.archive_restore import store_first_backup

        node.begin(STORING_FIRST_BACKUP)
        # Otherwise, a loss in the first seconds would leave changes without a full backup.
        asyncio.run(store_first_backup(load_member_config(node.member_dir.config_file)))


def _restore(node: LocalNode, proposal: BootstrapProposal, cluster: InitialCluster) -> None:
    from kvorum.provisioning.archive_restore import RestorePlan, restore

    plan = RestorePlan(*json.loads(proposal.backup))
    if not node.member_dir.has_wal():
        node.begin("this instance is restoring the backups")
        restore(
            _make_source(node),
            plan,
            cluster,
            node.member_dir.data_dir,
            password_hash=proposal.password_hash,
        )
    node.apps.report(reports.Warn(f"restored {plan.describe()}"))
