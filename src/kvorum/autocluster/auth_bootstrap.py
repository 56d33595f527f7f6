"""The first run of a new cluster's members. They accept no clients until authentication is
enabled."""

from __future__ import annotations

import secrets
import tempfile
from functools import partial

from kvorum import embed
from kvorum.autocluster.bootstrap_protocol import BootstrapProposal, NodeLifecycleStage
from kvorum.autocluster.local_node import LocalNode
from kvorum.autocluster.node_addresses import peer_url_for
from kvorum.cli.up.bootstrap import FAST_LOGIN_SETTINGS, load_settings_with_client_url
from kvorum.cli.up.errors import SetupError
from kvorum.cli.up.member_dir import AdminConnectionSettings
from kvorum.cli.up.member_replacement import retry_request
from kvorum.client import Client
from kvorum.common import errors
from kvorum.member.server.errors import AlreadyBootstrappedError, MemberRemovedError


def bootstrap_cluster(node: LocalNode, proposal: BootstrapProposal) -> None:
    """Run the member where only this process and the other members can reach it, until the users
    exist. This can be repeated after an interruption. Raises `SetupError`, and the errors of the
    client and of `kvorum.embed.run`."""
    if (node.address, node.state.name) not in proposal.initial_members:
        raise SetupError(
            "this instance's address has changed while the cluster was being created: delete"
            f" {node.member_dir.path}, and the instance joins as a new member"
        )
    urls = ",".join(f"{name}={peer_url_for(address)}" for address, name in proposal.initial_members)
    node.write_member_config(
        {
            "initial-cluster": urls,
            "initial-cluster-state": "new",
            "initial-cluster-token": proposal.token,
        }
    )
    node.apps.report("reason", "the first members are starting")
    user, password = node.access.user, node.access.password
    with tempfile.TemporaryDirectory() as directory:  # the path of a socket must be short
        socket_url = f"unix://{directory}/kvorum"
        settings = (
            load_settings_with_client_url(node.member_dir.config_file, socket_url)
            | FAST_LOGIN_SETTINGS
        )
        try:
            with embed.run(**settings), Client(socket_url, user=user, password=password) as client:
                _create_users_and_enable_auth(client, node.access)
        # It was down for too long, or lost its data.
        except (MemberRemovedError, AlreadyBootstrappedError):
            node.enter_stage(NodeLifecycleStage.STANDBY)
        else:
            node.enter_stage(NodeLifecycleStage.MEMBER)


def _create_users_and_enable_auth(client: Client, access: AdminConnectionSettings) -> None:
    """All initial members do this concurrently, so each step may have been done already."""
    auth = client.auth
    retry_request(partial(auth.add_role, "root"), errors.RoleAlreadyExist.message)
    # etcd requires the user root. Nobody needs its password, which an operator can change.
    for name, password in (("root", secrets.token_hex(16)), (access.user, access.password)):
        retry_request(
            partial(auth.add_user, name, password=password), errors.UserAlreadyExist.message
        )
        retry_request(partial(auth.grant_role, name, "root"), "")
    retry_request(auth.enable, "")
