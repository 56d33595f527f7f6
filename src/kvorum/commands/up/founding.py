"""Creates the first member of a cluster. It accepts no clients before authentication is enabled."""

from __future__ import annotations

import os
import secrets
import shutil
import tempfile
from contextlib import suppress
from typing import Any, Final

from kvorum import embed
from kvorum.client import Client
from kvorum.commands.up.authority import make_authority
from kvorum.commands.up.certificates import certify, config_of
from kvorum.commands.up.decide import MemberAddresses, new_cluster, render
from kvorum.commands.up.errors import Trouble
from kvorum.commands.up.home import ClusterAccess, Home, write
from kvorum.commands.up.replacing import Say
from kvorum.common.config import ConfigError
from kvorum.common.config.yamlfile import read_config_file
from kvorum.common.directories import durable_rename
from kvorum.member.server.errors import StartError

MACHINES_USER: Final = "kvorum"
"""The user that the members' machines share. It has the role ``root``, so that the password of the
user ``root`` can be changed without updating the machines."""
QUICK_LOGINS: Final = {"bcrypt_cost": 4}
"""The setting while the users are created. A low cost is safe because the passwords are too long to
guess. With the default cost, each login would take 60 ms of CPU time."""
_QUICK: Final = {"heartbeat_interval": 10, "election_timeout": 100, **QUICK_LOGINS}


def found(home: Home, settings: dict[str, Any], at: MemberAddresses, say: Say) -> None:
    """Create a cluster with one member and with authentication enabled. It is complete once
    `Home.config` exists. If this is interrupted earlier, the next attempt starts from scratch."""
    cacert = ""
    if at.listens.is_tls:
        authority = make_authority()
        write(home.authority, authority.certificate)
        write(home.authority_key, authority.key)
        cacert = home.authority
    cluster = new_cluster(settings["name"], at, secrets.token_hex(8))
    write(home.draft, render(settings | cluster))
    # The settings refer to the certificate, so the member would not start without it.
    certify(home, config_of(home.draft))
    own = str(at.listens.for_neighbours)
    access = ClusterAccess(own, MACHINES_USER, secrets.token_hex(16), cacert)
    write(home.access_file, access.text())
    # An interrupted attempt may have left data, whose passwords differ from the access file.
    shutil.rmtree(home.first_data, ignore_errors=True)
    _run_alone(home, access, say)
    durable_rename(home.first_data, home.data)
    complete(home)


def give_up(home: Home) -> None:
    """Delete the files of a cluster that was never completed, so that this machine can join another
    one."""
    if os.path.exists(home.draft):
        # With the files of a CA, the next cluster would appear to use TLS.
        for path in (home.access_file, home.authority, home.authority_key):
            with suppress(FileNotFoundError):
                os.unlink(path)
        # Delete the draft last. After an interruption, it shows that the rest must be deleted, too.
        # An access file without a draft means that the machine has begun to join
        # (see `main.prepare`).
        os.unlink(home.draft)


def complete(home: Home) -> None:
    """Put the settings of the first member in place, if its data is complete."""
    if os.path.exists(home.draft) and os.path.exists(home.data):
        durable_rename(home.draft, home.config)


def private_settings(path: str, url: str) -> dict[str, Any]:
    """Return the settings in a file for `kvorum.embed.run`, with ``url`` as the only address for
    clients."""
    values = read_config_file(path).values
    settings = {name.replace("-", "_"): value for name, value in values.items()}
    return settings | {"listen_client_urls": url}


def _run_alone(home: Home, access: ClusterAccess, say: Say) -> None:
    """Run the member briefly, where only this process can reach it, and create the users."""
    with tempfile.TemporaryDirectory() as folder:  # the path of a socket must be short
        private = f"unix://{folder}/kvorum"
        settings = private_settings(home.draft, private) | {"data_dir": home.first_data, **_QUICK}
        settings["initial_cluster_state"] = "new"
        try:
            with embed.run(**settings), Client(private) as client:
                _make_users(client, access, say)
        except (ConfigError, StartError) as error:
            raise Trouble(f"The member could not start: {error}. See its log: {home.log}") from None


def _make_users(client: Client, access: ClusterAccess, say: Say) -> None:
    password = secrets.token_hex(10)
    client.auth.add_role("root")
    for name, secret in (("root", password), (access.user, access.password)):
        client.auth.add_user(name, password=secret)
        client.auth.grant_role(name, "root")
    say(f"Created the cluster's root user with password {password} (shown only once)")
    # This comes last: etcd requires the user root with its role, and afterwards refuses this
    # client, which does not authenticate.
    client.auth.enable()
