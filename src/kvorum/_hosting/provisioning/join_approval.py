"""Issues join tokens and approves join requests, using only the standard etcd API.

Each token has a user, and a role of the same name that can write one key. A new machine writes its
request to that key. A member that was set up with ``kvorum up`` writes the response to another key,
whose name is derived from the request, and lets the token's user read it. Once the machine has the
response, it deletes the user.

Anyone with a broad role can read and write these keys, so their existence proves nothing.
`join_crypto` describes how their values are protected. The user and the role, which only root can
change, determine whether a token can still be used, and by which machine.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from kvorum._common import errors
from kvorum._common.log import get_logger
from kvorum._common.member_env_file import DirectoryMode
from kvorum._common.reserved_names import JOIN_KEY_PREFIX
from kvorum._hosting.provisioning.backup_setup import load_backup_config
from kvorum._hosting.provisioning.ca import CertificateAuthority, compute_ca_hash, is_valid_ca
from kvorum._hosting.provisioning.errors import ModeError, SetupError
from kvorum._hosting.provisioning.join_crypto import (
    decrypt_join_response,
    encrypt_join_response,
    make_join_request,
    parse_join_request,
)
from kvorum._hosting.provisioning.join_token import (
    NEW_TOKEN_HINT,
    NO_CA_HASH,
    JoinToken,
    derive_token_secret,
    generate_join_token,
    is_token_expired,
    is_token_user,
    parse_unexpired_token_id,
)
from kvorum._hosting.provisioning.member_certificate import load_ca, load_member_config
from kvorum._hosting.provisioning.member_dir import MemberDir
from kvorum._hosting.provisioning.member_replacement import (
    RETRY_INTERVAL_SECONDS,
    RETRY_TIMEOUT_SECONDS,
    LinePrinter,
    retry_request,
)
from kvorum._wire.net.urls import parse_url
from kvorum.client.errors import AccessDenied, Error
from kvorum.client.results import Entry

if TYPE_CHECKING:
    from kvorum.client import Client

_MESSAGE_TTL_SECONDS: Final = 60
"""The TTL of requests and responses. An interrupted machine resends its request."""
_RESEND_INTERVAL_SECONDS: Final = 5.0
"""The interval at which a joining machine resends its request, because a member that has just
started may have missed it."""
_WAIT_NOTICE_SECONDS: Final = 10.0
"""How long to wait before printing the reason for the delay."""

_NOT_FOUND_MESSAGES: Final = frozenset({errors.UserNotFound.message, errors.RoleNotFound.message})

JoinRequestIds = frozenset[tuple[str, int]]
"""The keys and revisions of join requests."""

lg = get_logger()


class ClusterSecrets(NamedTuple):
    """The secrets that every machine of the cluster has."""

    ca: CertificateAuthority
    user: str
    password: str
    backups: Sequence[Any] = ()
    """The fields of a `BackupSetup`; empty if the member takes no backups."""

    @property
    def shared_secret(self) -> str:
        """A secret that only the cluster's machines know. The password alone is not enough: a
        person may have chosen it, and somebody with a token could guess it."""
        return self.ca.key + self.password


def _load_cluster_secrets(member_dir: MemberDir) -> ClusterSecrets | None:
    """Return the cluster's secrets; None if some are missing or this user cannot read them."""
    access = member_dir.load_access()
    if access is None:
        return None
    ca = load_ca(member_dir)
    # Without TLS there is neither a certificate nor a key.
    is_complete = bool(ca.certificate) == bool(ca.key)
    backup_config = load_backup_config(member_dir)
    backups = backup_config if backup_config.url else ()
    return ClusterSecrets(ca, access.user, access.password, backups) if is_complete else None


def issue_join_token(member_dir: MemberDir, client: Client) -> JoinToken:
    """Create a join token that points to the local member, or to another one if it was removed.
    Raises SetupError and client errors."""
    if member_dir.mode is DirectoryMode.JOIN:
        raise ModeError(
            "A cluster of instances has no tokens. To add a machine, start an instance on it with"
            " the same list and secret: embed.join, or `kvorum up --instances`."
        )
    if member_dir.mode is DirectoryMode.LOCAL:
        raise ModeError(
            "A store of embed.local has no tokens. To add machines, call embed.join, or run"
            " `kvorum up --instances`."
        )
    secrets = _load_cluster_secrets(member_dir)
    if secrets is None or not member_dir.has_member:
        raise SetupError(
            f"Cannot find a complete member of `kvorum up` in {member_dir.path}. Run this command"
            " on a machine in the cluster, as the user who started the member."
        )
    certificate = secrets.ca.certificate
    ca_hash = compute_ca_hash(certificate) if certificate else NO_CA_HASH
    address = load_member_config(member_dir.config_file).advertise_client_urls[0].netloc
    members = sorted(client.cluster.members(), key=lambda member: member.learner)
    addresses = [parse_url(url).netloc for member in members for url in member.client_urls]
    if addresses and address not in addresses:
        address = addresses[0]
    token = generate_join_token(address, ca_hash, secrets.shared_secret)
    remove_expired_tokens(client)
    key = JOIN_KEY_PREFIX + token.user
    auth = client.auth
    auth.add_role(token.user)
    auth.grant_permission(token.user, "write", key)
    auth.add_user(token.user, password=token.password)
    auth.grant_role(token.user, token.user)
    return token


def remove_expired_tokens(client: Client) -> None:
    """Delete the users and roles of expired tokens. Raises client errors."""
    for name in {*client.auth.users(), *client.auth.roles()}:
        if is_token_user(name) and parse_unexpired_token_id(name) is None:
            revoke_join_token(client, name)


def revoke_join_token(client: Client, user: str) -> None:
    """Revoke a token and delete its key. Other machines may do the same at the same time."""
    retry_request(lambda: client.auth.delete_role(user), errors.RoleNotFound.message)
    retry_request(lambda: client.auth.delete_user(user), errors.UserNotFound.message)
    # Responses expire. Deleting them by their prefix would fail if somebody had written more keys
    # there than one request may delete.
    client.delete(JOIN_KEY_PREFIX + user, retry=True)


# Member side


def handle_new_join_requests(
    member_dir: MemberDir, client: Client, handled: JoinRequestIds
) -> JoinRequestIds:
    """Respond to the requests in the keys of all valid tokens, unless they are in ``handled``.
    Return all requests that are handled now. Raises client errors."""
    users = [name for name in client.auth.users() if parse_unexpired_token_id(name) is not None]
    entries = [entry for name in users if (entry := client.get(JOIN_KEY_PREFIX + name)) is not None]
    for entry in entries:
        if (entry.key, entry.mod_revision) not in handled:
            handle_join_request(member_dir, client, entry)
    return frozenset((entry.key, entry.mod_revision) for entry in entries)


def handle_join_request(member_dir: MemberDir, client: Client, entry: Entry) -> None:
    """Respond to the request in a token's key, if a machine with that token has written it. Raises
    client errors."""
    user = entry.key.removeprefix(JOIN_KEY_PREFIX)
    try:
        token_id, secrets = parse_unexpired_token_id(user), _load_cluster_secrets(member_dir)
    except (SetupError, OSError) as error:  # the new member must not miss the backup settings
        lg.warn("cannot respond to a request to join", error=error)
        return
    if token_id is None or secrets is None:
        return
    secret = derive_token_secret(token_id, secrets.shared_secret)
    try:
        request = parse_join_request(entry.raw, secret)
        response = encrypt_join_response(secrets, request, secret)
    except ValueError as error:
        lg.warn("ignored an invalid request to join", key=entry.key, error=error)
        return
    response_key = f"{entry.key}/{request.response_key_suffix}"
    if _try_claim_token(client, user, response_key):
        client.put(response_key, response, ttl=_MESSAGE_TTL_SECONDS, retry=True)
        lg.info("admitted a machine to the cluster", machine=request.machine, token=user)


def _try_claim_token(client: Client, user: str, response_key: str) -> bool:
    """Whether only the machine that will read this response has used the token. If a second machine
    uses it, revoke the token, because one of the two may have stolen it.

    The token's role shows which machine was first. Two members may respond to different machines at
    the same time, so each checks the role again after changing it: at least the later one sees both
    machines.
    """
    try:
        client.auth.roles(user=user)  # fails if only the user was deleted
        response_keys = _get_readable_keys(client, user)
        if response_key not in response_keys:
            client.auth.grant_permission(user, "read", response_key)
            response_keys = _get_readable_keys(client, user)
    except Error as error:
        if error.message not in _NOT_FOUND_MESSAGES:
            raise
        return False  # it was used or revoked
    if response_keys == {response_key}:
        return True
    lg.warn("revoked a join token because two machines have used it", token=user)
    revoke_join_token(client, user)
    return False


def _get_readable_keys(client: Client, role: str) -> set[str]:
    return {
        permission.start
        for permission in client.auth.permissions(role)
        if permission.access == "read"
    }


# Joining machine side


def request_cluster_secrets(
    client: Client, token: JoinToken, private_key: str, machine: str, *, print_line: LinePrinter
) -> ClusterSecrets:
    """Send a join request, wait for a member's response, and return the cluster's secrets.
    ``client`` authenticates as the token's user. Raises SetupError and client errors."""
    request = make_join_request(private_key, machine)
    key = JOIN_KEY_PREFIX + token.user
    started_at = time.monotonic()
    sent_at, notified = -_RESEND_INTERVAL_SECONDS, False
    while (now := time.monotonic()) < started_at + RETRY_TIMEOUT_SECONDS:
        try:
            if now >= sent_at + _RESEND_INTERVAL_SECONDS:
                client.put(
                    key, request.encode_signed(token.secret), ttl=_MESSAGE_TTL_SECONDS, retry=True
                )
                sent_at = now
            response = client.get(f"{key}/{request.response_key_suffix}")
        except AccessDenied as error:
            if error.message != errors.PermissionDenied.message:
                raise _make_token_rejected_error(token) from None
            response = None  # no member has responded yet
        secrets = (
            _decrypt_cluster_secrets(response, private_key, token) if response is not None else None
        )
        if secrets is not None:
            return secrets
        if not notified and now > started_at + _WAIT_NOTICE_SECONDS:
            print_line("Waiting for a member of the cluster to approve this machine.")
            notified = True
        time.sleep(RETRY_INTERVAL_SECONDS)
    raise SetupError(
        "No member has admitted this machine. Only running members that were set up with `kvorum"
        " up` can do so. Start one of them, then run this command again."
    )


def _make_token_rejected_error(token: JoinToken) -> SetupError:
    if is_token_expired(token.id):
        return SetupError(
            f"This join token has expired. Tokens are valid for one hour. {NEW_TOKEN_HINT}"
        )
    return SetupError(
        f"The cluster at {token.address} does not accept this join token. It has probably been"
        f" used already: each token is for only one machine. {NEW_TOKEN_HINT}\nIf none of your"
        " machines has used the token, it was stolen, and the thief has full access to the"
        " cluster. In that"
        ' case, see "Replace the cluster\'s secrets" in docs/operations/security.md.'
    )


def _decrypt_cluster_secrets(
    response: Entry, private_key: str, token: JoinToken
) -> ClusterSecrets | None:
    """Return the secrets in a response; None if no member of the token's cluster wrote it."""
    try:
        ca, user, password, *backups = decrypt_join_response(
            response.raw, private_key, token.secret
        )
        secrets = ClusterSecrets(CertificateAuthority(*ca), user, password, *map(tuple, backups))
        is_valid = is_valid_ca(secrets.ca, token.ca_hash) if token.has_tls else True
    except (TypeError, ValueError):
        return None
    return secrets if is_valid else None
