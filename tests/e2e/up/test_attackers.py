"""What somebody can do who has a used token, a stolen one, or may read and write all keys."""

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

from kvorum.client import Change, Client, Denied, Entry, Unavailable
from kvorum.commands.up import invitations
from kvorum.commands.up.attending import admit_as_they_ask
from kvorum.commands.up.authority import Authority, hash_of, make_authority
from kvorum.commands.up.home import Home, write
from kvorum.commands.up.invitations import KEYS, Papers, admit, ask, invite, remove_old, withdraw
from kvorum.commands.up.replacing import intend, remove_replaced, successor_of
from kvorum.commands.up.sealing import make_request, new_private_key, seal, unseal
from kvorum.commands.up.tokens import Token, new_token, parse_token
from tests.harness.machines import Machines
from tests.harness.project import ROOT
from tests.harness.wait import wait_for


class Cluster:
    """Two members, the token by which the second has joined, and a user who may read and write all
    keys, but does not have the role root."""

    def __init__(self, machines: Machines) -> None:
        self.first, self.second = machines("n1"), machines("n2")
        text = self.first.up()
        self.used = parse_token(text)
        self.second.up("--join", text)
        with self.first.client() as root:
            root.auth.add_role("app")
            root.auth.grant_permission("app", "readwrite", start="", end=None)
            root.auth.add_user("app", password="app")
            root.auth.grant_role("app", "app")

    def app(self) -> Client:
        return self.as_user("app", "app")

    def as_user(self, name: str, password: str) -> Client:
        home = self.first.home
        return Client(self.used.url, user=name, password=password, cacert=home.authority)

    def invite(self) -> Token:
        with self.first.client() as root:
            return invite(self.first.home, root)

    def request(self, token: Token, secret: bytes) -> str:
        """Have the user app write a request to join, and wait until a member is done with it.
        Returns the name of the key that an answer would have."""
        wanted = make_request(new_private_key(), "a stranger")
        key = KEYS + token.user
        with self.app() as app, self.first.client() as root:
            # A member may already have revoked the token and deleted its key.
            written = app.get(key, revision=app.put(key, wanted.text(secret)))
            assert written is not None
            admit(self.first.home, root, written)
        return f"{key}/{wanted.answer_name}"

    def has(self, key: str) -> bool:
        with self.app() as app:
            return app.get(key) is not None

    def users(self) -> set[str]:
        with self.first.client() as root:
            return {*root.auth.users(), *root.auth.roles()}


@pytest.fixture(scope="module")
def cluster(shared_machines: Machines) -> Cluster:
    return Cluster(shared_machines)


# --- tokens -------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_used_token_opens_nothing(cluster: Cluster) -> None:
    assert cluster.used.user not in cluster.users()
    with (
        cluster.as_user(cluster.used.user, cluster.used.password) as thief,
        pytest.raises(Denied, match="invalid user ID or password"),
    ):
        thief.get(KEYS + cluster.used.user)


def test_no_revision_shows_a_secret(cluster: Cluster) -> None:
    """Not even to somebody who also has the token."""
    access = cluster.first.home.access()
    assert access is not None
    with cluster.app() as app, app.watch(prefix="", after=1) as history:
        end = app.put("end", "")
        values = []
        for change in history:
            if change.revision == end:
                break
            values.append(change.entry.raw if change.entry else b"")
    answers = [value for value in values if len(value) > 1000]
    assert answers
    for value in answers:
        with pytest.raises(ValueError, match="not encrypted for this machine"):
            unseal(value, new_private_key(), cluster.used.secret)
    for secret in (access.password, "PRIVATE KEY", str(cluster.used).rpartition(".")[2]):
        assert not any(secret.encode() in value for value in values)


def test_a_used_token_cannot_be_revived(cluster: Cluster) -> None:
    """With its secret and its key, but without its user, which only root can make."""
    assert not cluster.has(cluster.request(cluster.used, cluster.used.secret))


def test_a_request_of_somebody_without_the_token(cluster: Cluster) -> None:
    """It does not even disturb the machine that has it."""
    token = cluster.invite()
    assert not cluster.has(cluster.request(token, b"a guess"))
    assert token.user in cluster.users()
    assert cluster.has(cluster.request(token, token.secret))


def test_a_token_in_two_hands_is_void(cluster: Cluster) -> None:
    """The second machine gets nothing, and the first one cannot read what it got: nobody knows
    which of them is the thief."""
    token = cluster.invite()
    assert cluster.has(cluster.request(token, token.secret))
    assert not cluster.has(cluster.request(token, token.secret))
    # The member itself may be the one that deletes them.
    wait_for(lambda: token.user not in cluster.users(), "the end of the token")


def test_a_token_whose_user_was_deleted(cluster: Cluster) -> None:
    """That is how an operator takes back a token that others have seen."""
    token = cluster.invite()
    with cluster.first.client() as root:
        root.auth.delete_user(token.user)
    assert not cluster.has(cluster.request(token, token.secret))


class _Flooded:
    """A cluster in which somebody writes false requests without end. A machine with a token asks to
    join after the first of them."""

    def __init__(self, token: Token) -> None:
        self.auth = self
        self.token = token
        self.false_requests = 0

    def users(self) -> list[str]:
        return ["root", self.token.user]

    def get(self, key: str) -> Entry | None:
        request = make_request(new_private_key(), "n2").text(self.token.secret)
        return Entry(key, request.encode(), 1, 1, 1, 0) if self.false_requests else None

    @contextmanager
    def watch(self, prefix: str) -> Iterator[Iterator[Change]]:
        yield self._changes(prefix)

    def _changes(self, prefix: str) -> Iterator[Change]:
        while True:
            self.false_requests += 1
            yield Change(f"{prefix}a", 1, None, None)


def test_real_requests_do_not_wait_behind_false_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    class Admitted(Exception):
        pass

    def admitted(home: Home, client: Client, entry: Entry) -> None:
        if entry.key == KEYS + cluster.token.user:
            raise Admitted

    monkeypatch.setattr(invitations, "admit", admitted)
    cluster = _Flooded(new_token("10.0.0.1:2379", b"", "a"))
    with pytest.raises(Admitted):
        admit_as_they_ask(Home("unused"), cast("Client", cluster))
    assert cluster.false_requests == 1


def test_only_the_key_of_a_token_is_deleted_with_it(cluster: Cluster) -> None:
    """One request can delete only so many keys, and somebody may have written more below it."""
    token = cluster.invite()
    own = KEYS + token.user
    with cluster.app() as app, cluster.first.client() as root:
        app.put(f"{own}/a", "")
        withdraw(root, token.user)
    assert (cluster.has(own), cluster.has(f"{own}/a")) == (False, True)


class _Answers:
    """A cluster in which somebody answers first who also has the token, but not the CA's key."""

    def __init__(self, *papers: Papers) -> None:
        self._papers = list(papers)
        self.token = new_token("10.0.0.1:2379", hash_of(papers[-1].authority.certificate), "a")
        self.private_key = new_private_key()

    def put(self, key: str, value: str, **options: Any) -> None:
        pass

    def get(self, key: str) -> Entry:
        request = make_request(self.private_key, "n1")
        answer = seal(self._papers.pop(0), request, self.token.secret)
        return Entry(key, answer.encode(), 1, 1, 1, 0)


def test_a_false_answer_is_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the new machine would trust the attacker's CA."""
    monkeypatch.setattr(time, "sleep", lambda seconds: None)
    right, other = make_authority(), make_authority()
    made_up = Authority(right.certificate, other.key)
    papers = [Papers(authority, "kvorum", "b") for authority in (other, made_up, right)]
    cluster = _Answers(*papers)
    client = cast("Client", cluster)
    assert ask(client, cluster.token, cluster.private_key, "n1", say=print) == papers[-1]


@pytest.mark.slow
def test_leftovers_of_earlier_versions(machines: Machines) -> None:
    """Their tokens could read the cluster's secrets for an hour. They go at the next start."""
    first = machines("n1")
    token = parse_token(first.up())
    with first.client() as client:
        # The member responds only after its own cleanup, which would delete the roles below.
        ask(client, token, new_private_key(), "n2", say=print)
        kept = invite(first.home, client).user
        expired = new_token("a:1", b"", "")._replace(id=bytes(12)).user
        for name in ("kvorum-join-0123456789ab", expired):
            client.auth.add_role(name)
            client.auth.add_user(name, password="a")
            client.auth.grant_role(name, name)
        remove_old(client)
        assert [one for one in client.auth.users() if "0123456789ab" in one or one == expired] == []
        client.auth.add_user("kvorum-join-0123456789ab", password="a")
    first.stop()
    first.start("--config-file", first.home.config)
    with first.client() as client:
        wait_for(lambda: has_lost(client, "kvorum-join-0123456789ab"), "the end of the user")
        assert kept in client.auth.users()


def has_lost(client: Client, user: str) -> bool:
    try:
        return user not in client.auth.users()
    except Unavailable:  # it is still starting
        return False


def test_the_command_line_is_shown_without_the_token(cluster: Cluster) -> None:
    url = f"https://{cluster.second.address}/debug/vars"
    context = ssl.create_default_context(cafile=cluster.first.home.authority)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    with urllib.request.urlopen(url, context=context) as answer:
        shown = json.load(answer)["cmdline"]
    assert shown[shown.index("--join") + 1] == "<hidden>"
    assert str(cluster.used) not in Path(cluster.second.home.log).read_text()


# --- replacing members --------------------------------------------------------------------------


def test_keys_do_not_say_who_is_removed(cluster: Cluster) -> None:
    with cluster.first.client() as root, cluster.app() as app:
        ids = {member.name: member.id for member in root.cluster.members()}
        app.put(f"kvorum/replace/{ids['n1']:x}", f"{ids['n2']:x}")
        with pytest.raises(Denied):
            intend(app, ids["n1"], ids["n2"])
        assert successor_of(root, ids["n1"]) == 0
        remove_replaced(root, ids["n2"], print)
        assert len(root.cluster.members()) == 2


# --- after a theft ------------------------------------------------------------------------------


@pytest.mark.slow
def test_the_page_says_how_to_replace_the_secrets(machines: Machines) -> None:
    first, second = machines("n1"), machines("n2")
    first.up()
    page = (ROOT / "docs/operating.md").read_text()
    (command,) = re.findall(r"^ +(openssl req .*)$", page, re.MULTILINE)
    stolen = first.home.access()
    assert stolen is not None
    with first.client() as client:
        client.auth.change_password(stolen.user, "new")
    first.stop()
    write(first.home.access_file, stolen._replace(password="new").text())
    subprocess.run(shlex.split(command), cwd=first.home.folder, check=True, capture_output=True)
    first.begin()
    first.line_with("is ready")
    with stolen.client() as thief, pytest.raises(Denied):
        thief.get("a")
    second.up("--join", first.ctl("member", "token").strip())
    assert second.ctl("put", "a", "b") == "OK\n"
