"""Creates the first member of a cluster. It accepts no clients before authentication is enabled."""

from __future__ import annotations

import os
import secrets
import shutil
import tempfile
from contextlib import suppress
from typing import Any, Final

from kvorum import embed
from kvorum.cli.up.ca import create_ca
from kvorum.cli.up.default_settings import (
    MemberAddresses,
    build_new_cluster_settings,
    render_config_file,
)
from kvorum.cli.up.errors import SetupError
from kvorum.cli.up.member_certificate import load_member_config, write_member_certificate
from kvorum.cli.up.member_dir import AdminConnectionSettings, MemberDir, write_private_file
from kvorum.cli.up.member_replacement import LinePrinter
from kvorum.client import Client
from kvorum.common.fsync import durable_rename
from kvorum.config import ConfigError
from kvorum.config.yaml_file import read_config_file
from kvorum.member.server.errors import StartError

ADMIN_USER: Final = "kvorum"
"""The user that the members' machines share. It has the role ``root``, so that the password of the
user ``root`` can be changed without updating the machines."""
FAST_LOGIN_SETTINGS: Final = {"bcrypt_cost": 4}
"""Settings used while creating the users. A low cost is safe because the passwords are too long to
guess. With the default cost, each login would take 60 ms of CPU time."""
_FAST_START_SETTINGS: Final = {
    "heartbeat_interval": 10,
    "election_timeout": 100,
    **FAST_LOGIN_SETTINGS,
}


def bootstrap_cluster(
    member_dir: MemberDir,
    settings: dict[str, Any],
    addresses: MemberAddresses,
    print_line: LinePrinter,
) -> None:
    """Create a cluster with one member and with authentication enabled. It is complete once
    `MemberDir.config_file` exists. If this is interrupted earlier, the next attempt starts from
    scratch."""
    cacert = ""
    if addresses.listen_url.is_tls:
        ca = create_ca()
        write_private_file(member_dir.ca_cert_file, ca.certificate)
        write_private_file(member_dir.ca_key_file, ca.key)
        cacert = member_dir.ca_cert_file
    cluster = build_new_cluster_settings(settings["name"], addresses, secrets.token_hex(8))
    write_private_file(member_dir.draft_config_file, render_config_file(settings | cluster))
    # The settings refer to the certificate, so the member would not start without it.
    write_member_certificate(member_dir, load_member_config(member_dir.draft_config_file))
    local_url = str(addresses.listen_url.local_url)
    access = AdminConnectionSettings(local_url, ADMIN_USER, secrets.token_hex(16), cacert)
    write_private_file(member_dir.access_file, access.format_env_file())
    # An interrupted attempt may have left data, whose passwords differ from the access file.
    shutil.rmtree(member_dir.bootstrap_data_dir, ignore_errors=True)
    _initialize_data_dir(member_dir, access, print_line)
    durable_rename(member_dir.bootstrap_data_dir, member_dir.data_dir)
    finalize_bootstrap(member_dir)


def discard_incomplete_bootstrap(member_dir: MemberDir) -> None:
    """Delete the files of a cluster that was never completed, so that this machine can join another
    one."""
    if os.path.exists(member_dir.draft_config_file):
        # Leftover CA files would make the next cluster appear to use TLS.
        for path in (member_dir.access_file, member_dir.ca_cert_file, member_dir.ca_key_file):
            with suppress(FileNotFoundError):
                os.unlink(path)
        # Delete the draft last. After an interruption, it shows that the rest must be deleted, too.
        # An access file without a draft means that the machine has begun to join
        # (see `main.prepare_member_dir`).
        os.unlink(member_dir.draft_config_file)


def finalize_bootstrap(member_dir: MemberDir) -> None:
    """Rename the first member's draft configuration to its final name, if its data is complete."""
    if os.path.exists(member_dir.draft_config_file) and os.path.exists(member_dir.data_dir):
        durable_rename(member_dir.draft_config_file, member_dir.config_file)


def load_settings_with_client_url(path: str, url: str) -> dict[str, Any]:
    """Return the settings in a file for `kvorum.embed.run`, with ``url`` as the only address for
    clients."""
    values = read_config_file(path).values
    settings = {name.replace("-", "_"): value for name, value in values.items()}
    return settings | {"listen_client_urls": url}


def _initialize_data_dir(
    member_dir: MemberDir, access: AdminConnectionSettings, print_line: LinePrinter
) -> None:
    """Run the member briefly on a private socket, and create the users."""
    with tempfile.TemporaryDirectory() as directory:  # the path of a socket must be short
        socket_url = f"unix://{directory}/kvorum"
        settings = load_settings_with_client_url(member_dir.draft_config_file, socket_url) | {
            "data_dir": member_dir.bootstrap_data_dir,
            **_FAST_START_SETTINGS,
        }
        settings["initial_cluster_state"] = "new"
        try:
            with embed.run(**settings), Client(socket_url) as client:
                _create_users_and_enable_auth(client, access, print_line)
        except (ConfigError, StartError) as error:
            raise SetupError(
                f"The member could not start: {error}. See its log: {member_dir.log_file}"
            ) from None


def _create_users_and_enable_auth(
    client: Client, access: AdminConnectionSettings, print_line: LinePrinter
) -> None:
    password = secrets.token_hex(10)
    client.auth.add_role("root")
    for name, secret in (("root", password), (access.user, access.password)):
        client.auth.add_user(name, password=secret)
        client.auth.grant_role(name, "root")
    print_line(f"Created the cluster's root user with password {password} (shown only once)")
    # This comes last: etcd requires the user root with its role, and afterwards refuses this
    # client, which does not authenticate.
    client.auth.enable()
