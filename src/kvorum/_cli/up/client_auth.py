"""Applies the operator's choice of authentication to a cluster of ``kvorum up --instances``. All
instances may do this at once. The functions raise client errors."""

from __future__ import annotations

from contextlib import suppress

from kvorum._hosting.provisioning.admin_access import AdminConnectionSettings
from kvorum._hosting.provisioning.bootstrap import get_no_auth_role
from kvorum._hosting.provisioning.errors import SetupError
from kvorum._hosting.provisioning.member_dir import MemberDir
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client import Client
from kvorum.client.errors import AccessDenied, InvalidRequest
from kvorum.client.internal import send
from kvorum.client.rpc_methods import AUTH_STATUS
from kvorum.embed.supervisor import log


def is_auth_enabled(db: Client) -> bool:
    return send(db, AUTH_STATUS, pb.AuthStatusRequest()).enabled


def disable_auth_once(db: Client, cluster: str) -> None:
    """If an operator has enabled authentication since, a restart must not let everybody in."""
    marker = get_no_auth_role(cluster)
    if marker not in db.auth.roles():
        db.auth.disable()
        log.info("disabled authentication")
        with suppress(InvalidRequest):  # another instance was faster
            db.auth.add_role(marker)
    elif is_auth_enabled(db):
        log.warning(
            "authentication stays on despite --no-auth, because it was enabled later. To"
            " turn it off, run `kvorumctl auth disable`"
        )


def require_root_password(db: Client, member_dir: MemberDir, password: str) -> None:
    """Setting the password ends root's sessions, so that only happens if it differs."""
    if (access := member_dir.load_access()) is None:
        raise SetupError(f"cannot read {member_dir.access_file}")
    db.auth.enable()
    if _can_log_in(root := access._replace(user="root", password=password)):
        return
    db.auth.change_password("root", password)
    if _can_log_in(root):
        log.info("set the password of the user root")
    else:
        log.error(
            "root cannot log in with its new password. If it was created with --no-password, give"
            " clients another user, or create root again"
        )


def _can_log_in(access: AdminConnectionSettings) -> bool:
    with suppress(AccessDenied), access.create_client() as db:
        db.revision()
        return True
    return False
