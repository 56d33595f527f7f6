"""The first run of a new cluster's members. They accept no clients until authentication is
enabled."""

from __future__ import annotations

import hashlib
import os
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

from kvorum._common import errors
from kvorum._common.reserved_names import NO_AUTH_ROLE_PREFIX
from kvorum._hosting.assembly.peer_locator import Locate
from kvorum._hosting.provisioning.admin_access import AdminConnectionSettings
from kvorum._hosting.provisioning.cluster_settings import propose_initial_settings
from kvorum._hosting.provisioning.default_settings import BCRYPT_COST
from kvorum._hosting.provisioning.member_replacement import retry_request
from kvorum._member.config import make_config
from kvorum._member.config.yaml_file import read_config_file
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client import Client
from kvorum.client.errors import LeaseLost
from kvorum.client.internal import send
from kvorum.client.rpc_methods import LEASE_REVOKE


@contextmanager
def run_privately(settings: Mapping[str, Any], locate: Locate | None = None) -> Iterator[str]:
    """Run a member that only this user's processes can use, and provide its client URL. Raises the
    errors of `kvorum.embed.run`."""
    # A standby does not need the server.
    from kvorum._hosting.assembly.background_member import run_in_background
    from kvorum._hosting.assembly.member import Member

    try:
        parent = tempfile.gettempdir()
    except FileNotFoundError:  # a container may have no other writable directory
        parent = os.path.dirname(settings["data_dir"])
    with tempfile.TemporaryDirectory(prefix=".kvorum-", dir=parent) as directory:
        url = f"unix://{directory}/kvorum"
        public = "listen_admin_urls", "listen_client_http_urls"
        private = {name: value for name, value in settings.items() if name not in public}
        config = make_config(**private | {"listen_client_urls": url})
        with run_in_background(Member(config, locate=locate)):
            yield url


def get_no_auth_role(token: str) -> str:
    """Return the role that shows that ``--no-auth`` was applied to the cluster with this token."""
    return NO_AUTH_ROLE_PREFIX + hashlib.sha256(token.encode()).hexdigest()[:16]


def secure_new_cluster(
    config_file: str,
    access: AdminConnectionSettings,
    root_password: str,
    initial_settings: Mapping[str, Any],
    ended_leases: Iterable[int],
    locate: Locate | None,
    **overrides: Any,
) -> None:
    """Run the member of a configuration file until its cluster has users and settings. All initial
    members do this concurrently, and it can be repeated. ``ended_leases`` are revoked,
    because the first leader would give them their full time again. ``overrides`` are arguments of
    `kvorum.embed.run`. Raises its errors, and those of the client."""
    values = read_config_file(config_file).values
    settings = {name.replace("-", "_"): value for name, value in values.items()}
    # Backups start with the real run, so that none is from before authentication was enabled.
    settings = {name: value for name, value in settings.items() if not name.startswith("backup_")}
    with (
        run_privately(settings | {"bcrypt_cost": BCRYPT_COST} | overrides, locate) as url,
        Client(url, user=access.user, password=access.password) as client,
    ):
        for lease in ended_leases:
            with suppress(LeaseLost):
                send(client, LEASE_REVOKE, pb.LeaseRevokeRequest(ID=lease))
        auth = client.auth
        retry_request(partial(auth.add_role, "root"), errors.RoleAlreadyExist.message)
        for name, password in (("root", root_password), (access.user, access.password)):
            add_user = partial(auth.add_user, name, password=password)
            retry_request(add_user, errors.UserAlreadyExist.message)
            retry_request(partial(auth.grant_role, name, "root"), "")
        propose_initial_settings(client, initial_settings)
        # A majority is enough to finish this, so the others may already have applied --no-auth.
        if get_no_auth_role(settings["initial_cluster_token"]) not in auth.roles():
            retry_request(auth.enable, "")
