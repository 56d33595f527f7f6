"""Applies the operator's choice of authentication to a cluster of ``kvorum up --instances``. All
instances may do this at once. The functions raise client errors."""

from __future__ import annotations

import hashlib
from contextlib import suppress

from kvorum.client import Client
from kvorum.client.errors import AccessDenied, InvalidRequest
from kvorum.client.rpc_methods import AUTH_STATUS
from kvorum.common.reserved_names import NO_AUTH_ROLE_PREFIX
from kvorum.embed.join_supervisor import log
from kvorum.pb import etcdserverpb as pb
from kvorum.provisioning.errors import SetupError
from kvorum.provisioning.member_dir import MemberDir


def disable_auth_once(db: Client, cluster: str) -> None:
    """If an operator has enabled authentication since, a restart must not let everybody in."""
    marker = NO_AUTH_ROLE_PREFIX + hashlib.sha256(cluster.encode()).hexdigest()[:16]
    if marker not in db.auth.roles():
        db.auth.disable()
        with suppress(InvalidRequest):  # another instance was faster
            db.auth.add_role(marker)
    elif db.auth._call(AUTH_STATUS, pb.AuthStatusRequest()).enabled:
        log.warning("authentication stays on despite --no-auth, because somebody has enabled it")


def require_root_password(db: Client, member_dir: MemberDir, password: str) -> None:
    """Setting the password ends root's sessions, so that only happens if it differs."""
    if (access := member_dir.load_access()) is None:
        raise SetupError(f"cannot read {member_dir.access_file}")
    db.auth.enable()
    for role in db.auth.roles():
        if role.startswith(NO_AUTH_ROLE_PREFIX):
            db.auth.delete_role(role)
    with access._replace(user="root", password=password).create_client() as root:
        try:
            root.revision()
        except AccessDenied:
            db.auth.change_password("root", password)
            root.revision()  # a user that was created without a password does not get one
            log.info("set the password of the user root")
