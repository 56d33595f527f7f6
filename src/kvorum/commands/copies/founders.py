"""The first run of a new cluster's members. They accept no clients until authentication is
enabled."""

from __future__ import annotations

import secrets
import tempfile
from functools import partial

from kvorum import embed
from kvorum.client import Client
from kvorum.commands.copies.addresses import peer_url_of
from kvorum.commands.copies.agreement import Charter, CopyStage
from kvorum.commands.copies.local import LocalCopy
from kvorum.commands.up.errors import Trouble
from kvorum.commands.up.founding import QUICK_LOGINS, private_settings
from kvorum.commands.up.home import ClusterAccess
from kvorum.commands.up.replacing import persist
from kvorum.common import errors
from kvorum.member.server.errors import AlreadyStarted, MemberRemoved


def found_together(copy: LocalCopy, charter: Charter) -> None:
    """Run the member where only this process and the other members can reach it, until the users
    exist. This can be repeated after an interruption. Raises Trouble, and the errors of the client
    and of `kvorum.embed.run`."""
    if (copy.address, copy.state.name) not in charter.founders:
        raise Trouble(
            "this copy's address has changed while the cluster was being created: delete"
            f" {copy.home.folder}, and the copy joins as a new member"
        )
    urls = ",".join(f"{name}={peer_url_of(address)}" for address, name in charter.founders)
    copy.configure(
        {
            "initial-cluster": urls,
            "initial-cluster-state": "new",
            "initial-cluster-token": charter.token,
        }
    )
    copy.programs.report("reason", "the first members are starting")
    user, password = copy.access.user, copy.access.password
    with tempfile.TemporaryDirectory() as folder:  # the path of a socket must be short
        private = f"unix://{folder}/kvorum"
        settings = private_settings(copy.home.config, private) | QUICK_LOGINS
        try:
            with embed.run(**settings), Client(private, user=user, password=password) as client:
                _make_users(client, copy.access)
        except (MemberRemoved, AlreadyStarted):  # it was away for too long, or lost its data
            copy.enter(CopyStage.SPARE)
        else:
            copy.enter(CopyStage.MEMBER)


def _make_users(client: Client, access: ClusterAccess) -> None:
    """All founders do this at the same time, so each step may have been done already."""
    auth = client.auth
    persist(partial(auth.add_role, "root"), errors.RoleAlreadyExist.message)
    # etcd requires the user root. Nobody needs its password, which an operator can change.
    for name, password in (("root", secrets.token_hex(16)), (access.user, access.password)):
        persist(partial(auth.add_user, name, password=password), errors.UserAlreadyExist.message)
        persist(partial(auth.grant_role, name, "root"), "")
    persist(auth.enable, "")
