"""Gives an initial member its data: that of a new, empty cluster, or that of the backups."""

from __future__ import annotations

import asyncio
import json
import secrets
from typing import TYPE_CHECKING, Final

from kvorum.autocluster.bootstrap_protocol import BootstrapProposal, NodeLifecycleStage
from kvorum.autocluster.local_node import LocalNode
from kvorum.autocluster.node_addresses import peer_url_for
from kvorum.member.bootstrap.initial_cluster import build_initial_cluster
from kvorum.member.server.errors import AlreadyBootstrappedError, MemberRemovedError
from kvorum.provisioning.bootstrap import secure_new_cluster
from kvorum.provisioning.cluster_settings import choose_initial_settings
from kvorum.provisioning.errors import SetupError
from kvorum.provisioning.member_certificate import load_member_config

if TYPE_CHECKING:
    from kvorum.sidecar.backup.archive import Archive

_KEY_ADVICE: Final = (
    "If they were taken with another secret, pass it in fallback_secrets. To start an empty"
    " cluster, choose another archive"
)


def choose_backup(node: LocalNode) -> str:
    """Return the `BootstrapProposal.backup` for the archive as it is now. Raises `SetupError`."""
    from kvorum.provisioning.archive_restore import plan_restore

    plan = plan_restore(_open_archives(node), _KEY_ADVICE)
    return "" if plan is None else json.dumps(plan)


def _open_archives(node: LocalNode) -> list[Archive]:
    from kvorum.provisioning.archive_restore import open_archives

    if not node.options.restore_from:
        raise SetupError("this instance has agreed to restore a backup: pass restore_from again")
    keys = [credentials.signing_key.public_key for credentials in node.credentials]
    return open_archives(node.options.restore_from, node.options.backup_to, keys)


def found_cluster(node: LocalNode, proposal: BootstrapProposal) -> None:
    """Create the member's data. This can be repeated after an interruption. Raises `SetupError`,
    and the errors of the client and of `kvorum.embed.run`."""
    if (node.address, node.state.name) not in proposal.initial_members:
        raise SetupError(
            "this instance's address has changed while the cluster was being created: delete"
            f" {node.member_dir.path}, and the instance joins as a new member"
        )
    urls = ",".join(f"{name}={peer_url_for(address)}" for address, name in proposal.initial_members)
    try:
        if proposal.backup:
            _restore(node, proposal, urls)
        else:
            _create_empty(node, proposal, urls)
    # It was down for too long, or lost its data.
    except (MemberRemovedError, AlreadyBootstrappedError):
        node.enter_stage(NodeLifecycleStage.STANDBY)
    else:
        node.enter_stage(NodeLifecycleStage.MEMBER)


def _create_empty(node: LocalNode, proposal: BootstrapProposal, urls: str) -> None:
    node.write_member_config(
        {
            "initial-cluster": urls,
            "initial-cluster-state": "new",
            "initial-cluster-token": proposal.token,
        }
    )
    node.apps.report("reason", "the first members are starting")
    settings = choose_initial_settings(node.member_dir) | node.options.settings
    # etcd requires the user root. Nobody needs its password, which an operator can change.
    secure_new_cluster(node.member_dir.config_file, node.access, secrets.token_hex(16), settings)
    if node.options.restore_from and node.options.backup_to:
        from kvorum.provisioning.archive_restore import store_first_backup

        # Otherwise, a loss in the first seconds would leave changes without a full backup.
        asyncio.run(store_first_backup(load_member_config(node.member_dir.config_file)))


def _restore(node: LocalNode, proposal: BootstrapProposal, urls: str) -> None:
    from kvorum.provisioning.archive_restore import RestorePlan, restore

    plan = RestorePlan(*json.loads(proposal.backup))
    if not node.has_wal():
        node.apps.report("reason", "this instance is restoring the backups")
        restore(
            _open_archives(node),
            plan,
            build_initial_cluster(urls, node.state.name, proposal.token),
            node.member_dir.data_dir,
            password=node.access.password,
        )
    node.apps.report("warning", f"restored {plan.describe()}")
