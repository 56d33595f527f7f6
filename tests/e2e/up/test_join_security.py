"""Test the defenses against an attacker who has a used or stolen join token, or who can read and
write all keys."""

from __future__ import annotations

import json
import re
import shlex
import ssl
import subprocess
import time
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, cast

import pytest

from harness.doc_sections import read_section
from harness.polling import wait_for
from harness.simulated_hosts import SimulatedHostFactory
from kvorum._common.private_files import write_private_file
from kvorum._hosting.provisioning import join_approval
from kvorum._hosting.provisioning.ca import CertificateAuthority, compute_ca_hash, create_ca
from kvorum._hosting.provisioning.join_approval import (
    JOIN_KEY_PREFIX,
    ClusterSecrets,
    handle_join_request,
    issue_join_token,
    remove_expired_tokens,
    request_cluster_secrets,
    revoke_join_token,
)
from kvorum._hosting.provisioning.join_crypto import (
    decrypt_join_response,
    encrypt_join_response,
    generate_private_key,
    make_join_request,
)
from kvorum._hosting.provisioning.join_token import JoinToken, generate_join_token, parse_join_token
from kvorum._hosting.provisioning.maintenance import watch_join_requests
from kvorum._hosting.provisioning.member_dir import MemberDir
from kvorum._hosting.provisioning.member_replacement import (
    finish_replacement,
    get_replacement_id,
    record_pending_replacement,
)
from kvorum.client import AccessDenied, Client, Entry, Unavailable, WatchEvent

pytestmark = pytest.mark.realtime


class JoinSecurityCluster:
    """A two-member cluster, with the token that the second member used to join. The user "app" can
    read and write all keys, but does not have the root role."""

    def __init__(self, machines: SimulatedHostFactory) -> None:
        self.first, self.second = machines("n1"), machines("n2")
        text = self.first.up()
        self.used_token = parse_join_token(text)
        self.second.up("--join", text)
        with self.first.make_client() as root:
            root.auth.add_role("app")
            root.auth.grant_permission("app", "readwrite", start="", end=None)
            root.auth.add_user("app", password="app")
            root.auth.grant_role("app", "app")

    def app_client(self) -> Client:
        return self.connect_as("app", "app")

    def connect_as(self, name: str, password: str) -> Client:
        member_dir = self.first.member_dir
        return Client(
            self.used_token.url, user=name, password=password, cacert=member_dir.ca_cert_file
        )

    def create_token(self) -> JoinToken:
        with self.first.make_client() as root:
            return issue_join_token(self.first.member_dir, root)

    def submit_join_request(self, token: JoinToken, secret: bytes) -> str:
        """Write a join request as the user "app", and run the join handler on it.

        Return the name of the response key. That key exists only if the request was approved.
        """
        request = make_join_request(generate_private_key(), "a stranger")
        key = JOIN_KEY_PREFIX + token.user
        with self.app_client() as app, self.first.make_client() as root:
            # Read the key at the revision of the put, because a member may revoke the token and
            # delete the key at any moment.
            written = app.get(key, revision=app.put(key, request.encode_signed(secret)))
            assert written is not None
            handle_join_request(self.first.member_dir, root, written)
        return f"{key}/{request.response_key_suffix}"

    def has_key(self, key: str) -> bool:
        with self.app_client() as app:
            return app.get(key) is not None

    def list_users_and_roles(self) -> set[str]:
        with self.first.make_client() as root:
            return {*root.auth.users(), *root.auth.roles()}


@pytest.fixture(scope="module")
def cluster(shared_machines: SimulatedHostFactory) -> JoinSecurityCluster:
    return JoinSecurityCluster(shared_machines)


# --- tokens -------------------------------------------------------------------------------------


@pytest.mark.slow
def test_used_token_grants_no_access(cluster: JoinSecurityCluster) -> None:
    assert cluster.used_token.user not in cluster.list_users_and_roles()
    with (
        cluster.connect_as(cluster.used_token.user, cluster.used_token.password) as attacker,
        pytest.raises(AccessDenied, match="invalid user ID or password"),
    ):
        attacker.get(JOIN_KEY_PREFIX + cluster.used_token.user)


def test_key_history_reveals_no_secrets(cluster: JoinSecurityCluster) -> None:
    """The secrets stay hidden even from an attacker who also has the token."""
    access = cluster.first.member_dir.load_access()
    assert access is not None
    with cluster.app_client() as app, app.watch(prefix="", after=1) as history:
        end = app.put("end", "")
        values = []
        for change in history:
            if change.revision == end:
                break
            values.append(change.entry.raw if change.entry else b"")
    responses = [value for value in values if len(value) > 1000]
    assert responses
    for value in responses:
        with pytest.raises(ValueError, match="not encrypted for this machine"):
            decrypt_join_response(value, generate_private_key(), cluster.used_token.secret)
    for secret in (access.password, "PRIVATE KEY", str(cluster.used_token).rpartition(".")[2]):
        assert not any(secret.encode() in value for value in values)


def test_used_token_cannot_be_reactivated(cluster: JoinSecurityCluster) -> None:
    """The attacker knows the token's secret and can write a join request to the token's key. This
    is not enough, because the token's user has been deleted and only root can recreate it."""
    assert not cluster.has_key(
        cluster.submit_join_request(cluster.used_token, cluster.used_token.secret)
    )


def test_request_without_token_secret_is_ignored(cluster: JoinSecurityCluster) -> None:
    """A forged request must not prevent the legitimate holder of the token from using it."""
    token = cluster.create_token()
    assert not cluster.has_key(cluster.submit_join_request(token, b"a guess"))
    assert token.user in cluster.list_users_and_roles()
    assert cluster.has_key(cluster.submit_join_request(token, token.secret))


def test_token_used_by_two_machines_is_revoked(cluster: JoinSecurityCluster) -> None:
    """There is no way to tell which machine is the attacker, so both are locked out. The second
    machine gets no response, and the first can no longer read the response that it was given."""
    token = cluster.create_token()
    assert cluster.has_key(cluster.submit_join_request(token, token.secret))
    assert not cluster.has_key(cluster.submit_join_request(token, token.secret))
    # The member may be deleting the token's user and role concurrently.
    wait_for(lambda: token.user not in cluster.list_users_and_roles(), "the token to be revoked")


def test_token_is_rejected_after_its_user_is_deleted(cluster: JoinSecurityCluster) -> None:
    """Operators revoke a leaked token by deleting its user."""
    token = cluster.create_token()
    with cluster.first.make_client() as root:
        root.auth.delete_user(token.user)
    assert not cluster.has_key(cluster.submit_join_request(token, token.secret))


class _ForgedJoinFloodClient:
    """A fake client that sees an endless stream of forged join requests. A real request arrives
    after the first forged one."""

    def __init__(self, token: JoinToken) -> None:
        self.auth = self
        self.token = token
        self.forged_requests = 0

    def users(self) -> list[str]:
        return ["root", self.token.user]

    def get(self, key: str) -> Entry | None:
        request = make_join_request(generate_private_key(), "n2").encode_signed(self.token.secret)
        return Entry(key, request.encode(), 1, 1, 1, 0) if self.forged_requests else None

    @contextmanager
    def watch(self, prefix: str) -> Iterator[Iterator[WatchEvent]]:
        yield self._generate_changes(prefix)

    def _generate_changes(self, prefix: str) -> Iterator[WatchEvent]:
        while True:
            self.forged_requests += 1
            yield WatchEvent(f"{prefix}a", 1, None, None)


def test_forged_requests_do_not_delay_real_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    class RequestApproved(Exception):
        pass

    def fake_approve(member_dir: MemberDir, client: Client, entry: Entry) -> None:
        if entry.key == JOIN_KEY_PREFIX + cluster.token.user:
            raise RequestApproved

    monkeypatch.setattr(join_approval, "handle_join_request", fake_approve)
    cluster = _ForgedJoinFloodClient(generate_join_token("10.0.0.1:2379", b"", "a"))
    with pytest.raises(RequestApproved):
        watch_join_requests(MemberDir("unused"), cast("Client", cluster))
    assert cluster.forged_requests == 1


def test_revoking_token_deletes_only_its_own_key(cluster: JoinSecurityCluster) -> None:
    """Deleting everything under the token's prefix could fail: a request can delete only a limited
    number of keys, and an attacker may have written more than that."""
    token = cluster.create_token()
    token_key = JOIN_KEY_PREFIX + token.user
    with cluster.app_client() as app, cluster.first.make_client() as root:
        app.put(token_key, "")
        app.put(f"{token_key}/a", "")
        revoke_join_token(root, token.user)
    assert (cluster.has_key(token_key), cluster.has_key(f"{token_key}/a")) == (False, True)


class _ForgedResponseClient:
    """A fake client that returns forged join responses first. The attacker who forged them has the
    token, but not the CA's private key."""

    def __init__(self, *secrets: ClusterSecrets) -> None:
        self._secrets = list(secrets)
        self.token = generate_join_token(
            "10.0.0.1:2379", compute_ca_hash(secrets[-1].ca.certificate), "a"
        )
        self.private_key = generate_private_key()

    def put(self, key: str, value: str, **options: Any) -> None:
        pass

    def get(self, key: str) -> Entry:
        request = make_join_request(self.private_key, "n1")
        response = encrypt_join_response(self._secrets.pop(0), request, self.token.secret)
        return Entry(key, response.encode(), 1, 1, 1, 0)


def test_forged_response_is_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    """Accepting the response would make the new machine trust the attacker's CA."""
    monkeypatch.setattr(time, "sleep", lambda seconds: None)
    real_ca, other_ca = create_ca(), create_ca()
    forged_ca = CertificateAuthority(real_ca.certificate, other_ca.key)
    secrets = [ClusterSecrets(ca, "kvorum", "b") for ca in (other_ca, forged_ca, real_ca)]
    cluster = _ForgedResponseClient(*secrets)
    client = cast("Client", cluster)
    assert (
        request_cluster_secrets(client, cluster.token, cluster.private_key, "n1", print_line=print)
        == secrets[-1]
    )


@pytest.mark.slow
def test_expired_token_users_are_removed(machines: SimulatedHostFactory) -> None:
    first = machines("n1")
    token = parse_join_token(first.up())
    with first.make_client() as client:
        # Wait for the member to handle a join request, which it does only after it has cleaned up
        # expired tokens. Otherwise, that cleanup could delete the roles created below.
        request_cluster_secrets(client, token, generate_private_key(), "n2", print_line=print)
        valid_user = issue_join_token(first.member_dir, client).user
        expired_user = generate_join_token("a:1", b"", "")._replace(id=bytes(12)).user
        client.auth.add_role(expired_user)
        client.auth.add_user(expired_user, password="a")
        client.auth.grant_role(expired_user, expired_user)
        remove_expired_tokens(client)
        assert expired_user not in client.auth.users()
        client.auth.add_user(expired_user, password="a")
    first.stop()
    first.spawn_kvorum("--config-file", first.member_dir.config_file)
    with first.make_client() as client:
        wait_for(lambda: is_user_deleted(client, expired_user), "the user to be deleted")
        assert valid_user in client.auth.users()


def is_user_deleted(client: Client, user: str) -> bool:
    try:
        return user not in client.auth.users()
    except Unavailable:  # the member is still starting
        return False


def test_debug_vars_and_log_do_not_reveal_token(cluster: JoinSecurityCluster) -> None:
    url = f"https://{cluster.second.address}/debug/vars"
    context = ssl.create_default_context(cafile=cluster.first.member_dir.ca_cert_file)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    with urllib.request.urlopen(url, context=context) as response:
        cmdline = json.load(response)["cmdline"]
    assert cmdline[cmdline.index("--join") + 1] == "<hidden>"
    assert str(cluster.used_token) not in Path(cluster.second.member_dir.log_file).read_text()


# --- replacing members --------------------------------------------------------------------------


def test_writing_keys_cannot_trigger_member_removal(cluster: JoinSecurityCluster) -> None:
    with cluster.first.make_client() as root, cluster.app_client() as app:
        ids = {member.name: member.id for member in root.cluster.members()}
        app.put(f"kvorum/replace/{ids['n1']:x}", f"{ids['n2']:x}")
        with pytest.raises(AccessDenied):
            record_pending_replacement(app, ids["n1"], ids["n2"])
        assert get_replacement_id(root, ids["n1"]) == 0
        second = next(member for member in root.cluster.members() if member.name == "n2")
        finish_replacement(root, second, Client, print)
        assert len(root.cluster.members()) == 2


# --- rotating stolen secrets ----------------------------------------------------------------------


@pytest.mark.slow
def test_documented_secret_rotation_works(machines: SimulatedHostFactory) -> None:
    first, second = machines("n1"), machines("n2")
    first.up()
    page = read_section("operations/security.md", "Replace the cluster's secrets")
    (command,) = re.findall(r"^ +(openssl req .*)$", page, re.MULTILINE)
    stolen = first.member_dir.load_access()
    assert stolen is not None
    with first.make_client() as client:
        client.auth.change_password(stolen.user, "new")
    first.stop()
    write_private_file(
        first.member_dir.access_file, stolen._replace(password="new").format_env_file()
    )
    subprocess.run(shlex.split(command), cwd=first.member_dir.path, check=True, capture_output=True)
    first.spawn_kvorum_up()
    first.wait_for_line("is ready")
    with stolen.create_client() as attacker, pytest.raises(AccessDenied):
        attacker.get("a")
    second.up("--join", first.run_ctl("member", "token").strip())
    assert second.run_ctl("put", "a", "b") == "OK\n"
