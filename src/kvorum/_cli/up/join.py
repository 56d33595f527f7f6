"""Lets a machine join a cluster. Its member starts as a learner, which cannot vote.

Each step leaves a trace: a file on this machine, or an entry in the cluster's list of members. So
if the command is interrupted and run again, it continues with the next step.
"""

from __future__ import annotations

import os
import socket
import ssl
import time
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from kvorum._common import errors
from kvorum._common.private_files import read_text_or_empty, write_private_file
from kvorum._common.shell_commands import format_command
from kvorum._hosting.provisioning import backup_setup, join_approval
from kvorum._hosting.provisioning.admin_access import AdminConnectionSettings
from kvorum._hosting.provisioning.ca import compute_ca_hash
from kvorum._hosting.provisioning.cluster_settings import prepare_for_new_member
from kvorum._hosting.provisioning.default_settings import (
    choose_member_name,
    format_initial_cluster,
)
from kvorum._hosting.provisioning.errors import SetupError
from kvorum._hosting.provisioning.join_crypto import generate_private_key
from kvorum._hosting.provisioning.join_token import JoinToken
from kvorum._hosting.provisioning.member_certificate import load_ca
from kvorum._hosting.provisioning.member_dir import MemberDir
from kvorum._hosting.provisioning.member_replacement import (
    RETRY_INTERVAL_SECONDS,
    RETRY_TIMEOUT_SECONDS,
    ClientFactory,
    LinePrinter,
    find_member,
    is_member_running,
    is_transient_error,
    remove_member,
    replace_member,
)
from kvorum._wire.net.tls.ssl_contexts import UnpatchedSslContext, set_go_compatible_verify_flags
from kvorum._wire.net.urls import is_ip
from kvorum.client.errors import Error
from kvorum.client.results import Member

if TYPE_CHECKING:
    from kvorum.client import Client

_CONNECT_TIMEOUT_SECONDS: Final = 5.0
_STABILIZATION_SECONDS: Final = 8.0
"""How long a healthy cluster may reject new members after a membership change."""


class VerifiedJoinServer(NamedTuple):
    """The result of verifying the identity of the server named in a join token."""

    ca_certificate: str
    """The CA certificate that identifies the cluster; empty without TLS."""
    local_host: str
    """This machine's address, as the server sees it."""


def verify_server_identity(token: JoinToken, print_line: LinePrinter) -> VerifiedJoinServer:
    """Connect to the token's server, and check its identity without sending it any secret. Raises
    SetupError."""
    host, _, port = token.address.rpartition(":")
    try:
        with _connect(host.strip("[]"), int(port), print_line) as sock:
            local_host = str(sock.getsockname()[0])
            return VerifiedJoinServer(
                _fetch_ca_certificate(sock, token) if token.has_tls else "", local_host
            )
    except ssl.SSLError as error:
        raise _make_wrong_cluster_error(
            token, f"the TLS handshake failed ({error.reason})"
        ) from None
    except (OSError, ValueError) as error:
        reason = str(getattr(error, "strerror", None) or error or "no response").lower()
        raise SetupError(
            f"Cannot connect to {token.address}: {reason}. Check that the member is running and"
            " that no firewall blocks the connection. To join through another member, run"
            " `kvorumctl member token` on its machine and use that token."
        ) from None


def _connect(host: str, port: int, print_line: LinePrinter) -> socket.socket:
    """Connect to a member. A host name is retried, because DNS may not have the address of a
    machine that has just started. Raises OSError."""
    deadline, is_reported = time.monotonic() + RETRY_TIMEOUT_SECONDS, False
    while True:
        try:
            return socket.create_connection((host, port), _CONNECT_TIMEOUT_SECONDS)
        except OSError as error:
            if is_ip(host) or time.monotonic() > deadline:
                raise
            if not is_reported:
                print_line(
                    f"Cannot connect to {host}:{port}: {str(error.strerror or error).lower()}."
                    f" Retrying for {RETRY_TIMEOUT_SECONDS:g} seconds, in case DNS is out of date."
                )
                is_reported = True
        time.sleep(RETRY_INTERVAL_SECONDS)


def _fetch_ca_certificate(sock: socket.socket, token: JoinToken) -> str:
    context = UnpatchedSslContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE  # the CA is not known yet
    with context.wrap_socket(sock) as tls_sock:
        # Python has a public method for this only since 3.13.
        chain = tls_sock._sslobj.get_unverified_chain()  # type: ignore[attr-defined]
    for certificate in chain or ():
        pem = str(certificate.public_bytes())
        # Any server can send this certificate, because it is public. `fetch_cluster_secrets`
        # detects an impostor before sending it a secret, because the CA has not signed its
        # certificate.
        if compute_ca_hash(pem) == token.ca_hash:
            return pem
    raise _make_wrong_cluster_error(token, "its certificate is from a different CA")


def _make_wrong_cluster_error(token: JoinToken, reason: str) -> SetupError:
    return SetupError(
        f"The server at {token.address} does not belong to the cluster that issued this token:"
        f" {reason}. No credentials were sent. Check the address. If it is correct, either the"
        " cluster was recreated and you need a new token, or someone is intercepting the"
        " connection."
    )


def fetch_cluster_secrets(
    member_dir: MemberDir,
    token: JoinToken,
    server: VerifiedJoinServer,
    machine: str,
    *,
    print_line: LinePrinter,
) -> AdminConnectionSettings:
    """Get the cluster's secrets, unless this machine has them already, and use up the token in
    either case. Raises SetupError and client errors."""
    from kvorum.client import Client

    access = member_dir.load_access()
    if access is not None:
        check_same_cluster(member_dir, token)
    else:
        # Write the key to disk before using the token. After an interruption, only the machine that
        # has this key can use the token.
        member_dir.create()
        private_key = read_text_or_empty(member_dir.join_key_file) or generate_private_key()
        write_private_file(member_dir.join_key_file, private_key)
        tls = _create_tls_context(server.ca_certificate) if token.has_tls else None
        with Client(token.url, user=token.user, password=token.password, tls=tls) as client:
            secrets = join_approval.request_cluster_secrets(
                client, token, private_key, machine, print_line=print_line
            )
        access = _save_cluster_secrets(member_dir, token, secrets)
    access = access._replace(endpoints=token.url)  # it may name an earlier member on this machine
    with access.create_client() as client:
        join_approval.revoke_join_token(client, token.user)
    with suppress(FileNotFoundError):
        os.unlink(member_dir.join_key_file)
    return access


def _save_cluster_secrets(
    member_dir: MemberDir, token: JoinToken, secrets: join_approval.ClusterSecrets
) -> AdminConnectionSettings:
    if secrets.ca.certificate:
        write_private_file(member_dir.ca_cert_file, secrets.ca.certificate)
        write_private_file(member_dir.ca_key_file, secrets.ca.key)
    if secrets.backups:
        backup_setup.stage_backup_config(member_dir, backup_setup.BackupSetup(*secrets.backups))
    cacert = member_dir.ca_cert_file if token.has_tls else ""
    access = AdminConnectionSettings(token.url, secrets.user, secrets.password, cacert)
    # Write this file last: if it exists, the next attempt assumes that all secrets were saved.
    write_private_file(member_dir.access_file, access.format_env_file())
    return access


def _create_tls_context(ca_certificate: str) -> ssl.SSLContext:
    context = UnpatchedSslContext(ssl.PROTOCOL_TLS_CLIENT)
    set_go_compatible_verify_flags(context)
    context.load_verify_locations(cadata=ca_certificate)
    return context


def check_same_cluster(member_dir: MemberDir, token: JoinToken) -> None:
    """Raise SetupError if the files on this machine belong to another cluster."""
    ca_certificate = load_ca(member_dir).certificate
    if token.has_tls != bool(ca_certificate) or (
        ca_certificate and compute_ca_hash(ca_certificate) != token.ca_hash
    ):
        raise SetupError(
            f"{member_dir.path} contains a member of a different cluster. Choose another directory"
            " with --data-dir, or delete this one if you no longer need its data."
        )


def check_capacity(member_dir: MemberDir, access: AdminConnectionSettings) -> None:
    """Raise SetupError if this machine cannot hold the cluster's data. Raises client errors."""
    with access.create_client() as client:
        if reason := prepare_for_new_member(member_dir, client):
            raise SetupError(
                f"This machine's disk is too small: {reason} in {member_dir.path}. Free some space,"
                " or choose another disk with --data-dir and a new token."
            )


class NewMemberSpec(NamedTuple):
    """The member that a machine asks the cluster to add."""

    peer_url: str
    host: str
    name: str
    """If empty, the name is derived from the host."""
    replaces: str
    """The name or id of the member that it replaces; empty for none."""


def add_to_cluster(
    member_dir: MemberDir,
    access: AdminConnectionSettings,
    spec: NewMemberSpec,
    print_line: LinePrinter,
) -> tuple[str, str]:
    """Add this machine's member, which has no data yet, to the cluster. Return its name, and all
    members in the form of ``--initial-cluster``. Raises SetupError and client errors."""
    with access.create_client() as client:
        # This comes first because the replaced member may be an earlier one on this machine.
        old_member = (
            _find_member_to_replace(member_dir, client.cluster.members(), spec.replaces)
            if spec.replaces
            else None
        )
        local_member = _reuse_or_remove_member_entry(
            client, spec.peer_url, access.create_anonymous_client, print_line
        )
        if old_member is not None and spec.peer_url in old_member.peer_urls:
            old_member = None  # it was removed above, or is the entry of an interrupted attempt
        is_old_running = old_member is not None and is_member_running(
            old_member, access.create_anonymous_client
        )
        leaving = (local_member, None if is_old_running else old_member)
        taken_names = {member.name for member in client.cluster.members() if member not in leaving}
        name = choose_member_name(spec.name, spec.host, taken_names)
        added = replace_member(
            client,
            old_member,
            local_member or spec.peer_url,
            print_line,
            is_old_running=is_old_running,
            is_new_running=False,
            add=partial(
                _add_learner, connect=access.create_anonymous_client, print_line=print_line
            ),
        )
        assert added is not None
        return name, format_initial_cluster(client.cluster.members(), added.id, name)


def _find_member_to_replace(
    member_dir: MemberDir, members: list[Member], name: str
) -> Member | None:
    """Return the member to replace; None if an interrupted attempt has removed it. Raises
    SetupError if it never existed: with a misspelled name, the cluster would only grow."""
    old_member = find_member(members, name)
    if old_member is not None:
        write_private_file(member_dir.replaced_member_file, name)
    elif read_text_or_empty(member_dir.replaced_member_file) != name:
        raise SetupError(
            f"Cannot replace {name}: the cluster has no member with this name. To see all members,"
            " run `kvorumctl member list` on a machine in the cluster. To join without replacing a"
            " member, omit --replace."
        )
    return old_member


def _reuse_or_remove_member_entry(
    client: Client, peer_url: str, connect: ClientFactory, print_line: LinePrinter
) -> Member | None:
    """Return the cluster's entry for this machine, if an interrupted attempt has added it. If its
    member has run, its data is lost, so remove the entry and return None. Raises SetupError."""
    local_member = _find_member_by_peer_url(client.cluster.members(), peer_url)
    if local_member is None or not local_member.name:
        return local_member
    if is_member_running(local_member, connect):
        raise SetupError(
            f"{local_member.name} is already running at {peer_url}, which is also this machine's"
            " address. Choose another address for this member with --advertise."
        )
    remove_member(client, local_member.id)
    print_line(
        f"The data of {local_member.name} is missing from this machine, so it joins as a new"
        " member."
    )
    return None


def _find_member_by_peer_url(members: list[Member], peer_url: str) -> Member | None:
    return next((member for member in members if peer_url in member.peer_urls), None)


def _add_learner(
    client: Client, peer_url: str, connect: ClientFactory, print_line: LinePrinter
) -> Member:
    """Add a learner to the cluster. This waits until the cluster is stable and no other learner is
    left."""
    started_at = time.monotonic()
    last_message = ""
    while True:
        try:
            return client.cluster.add_member(peer_url, learner=True)
        except Error as error:
            waited, message = time.monotonic() - started_at, error.message
            if message != errors.TooManyLearners.message and not is_transient_error(error):
                raise
        if message == errors.Unhealthy.message and waited > _STABILIZATION_SECONDS:
            _require_all_members_running(client, connect)
        if waited > RETRY_TIMEOUT_SECONDS:
            raise SetupError(
                f"The cluster cannot add a member now: {message}. If a learner is left over from an"
                " earlier attempt, find its ID with `kvorumctl member list`, then run `kvorumctl"
                " member remove ID`."
            )
        if message != last_message:
            reason = _WAIT_REASONS.get(message, message)
            print_line(f"Waiting: {reason}.")
            last_message = message
        time.sleep(RETRY_INTERVAL_SECONDS)
        local_member = _find_member_by_peer_url(client.cluster.members(), peer_url)
        if local_member is not None:  # the response was lost
            return local_member


_WAIT_REASONS: Final = {
    errors.TooManyLearners.message: "another new member is still copying data",
    errors.Unhealthy.message: "the cluster needs a few seconds after its last change",
}


def _require_all_members_running(client: Client, connect: ClientFactory) -> None:
    """Raise SetupError if a member does not respond."""
    missing = next(
        (member for member in client.cluster.members() if not is_member_running(member, connect)),
        None,
    )
    if missing is not None:
        name = missing.name or f"{missing.id:x}"
        raise SetupError(
            f"{name} is not running. If you added a member now, the cluster could not survive"
            f" another failure. Start {name} and run this command again. If {name} is permanently"
            f" lost, replace it with this machine: add {format_command('--replace', name)}"
        )
