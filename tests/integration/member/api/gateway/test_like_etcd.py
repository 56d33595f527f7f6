"""The same requests, put to the gateways of a real etcd 3.7 and of the server under test, get the
same JSON, status and headers."""

from __future__ import annotations

import json
from collections.abc import Iterable
from pathlib import Path

import pytest

from tests.harness.cluster import start_all
from tests.harness.member import MemberFactory
from tests.harness.wait import wait_for
from tests.integration.member.api.gateway.recorded import (
    Answer,
    Asked,
    Asker,
    b64,
    by_field,
    by_path,
    is_malformed,
    stories,
)

# Unless it is told so, ours takes nothing from pages of other servers.
FLAGS = ["--bcrypt-cost=4", "--unsafe-no-fsync", "--log-level=error", "--cors=*"]


@pytest.fixture
def pair(members: MemberFactory, new_etcd: Path, kvorum: Path) -> tuple[Asker, Asker]:
    """The reference, and the server under test."""
    made = [members(binary, flags=FLAGS) for binary in (new_etcd, kvorum)]
    start_all(made)
    old, new = (Asker(member.client_port) for member in made)
    for asker in (old, new):
        # The storage follows the cluster's version, each server's in its own time.
        wait_for(lambda asker=asker: is_settled(asker), "the version of the storage")  # type: ignore[misc]
    return old, new


def is_settled(asker: Asker) -> bool:
    status = asker.raw(Asked("/v3/maintenance/status"))
    return bool(status.get("storageVersion") == "3.7.0")


def compare(pair: tuple[Asker, Asker], requests: Iterable[Asked]) -> int:
    """How many requests there were; fails with all differences."""
    different, count = [], 0
    for asked in requests:
        old, new = (asker.ask(asked) for asker in pair)
        count += 1
        if not is_same(old, new):
            different.append(f"{asked}\n  etcd {old}\n  here {new}")
    assert not different, f"{len(different)} of {count}:\n" + "\n".join(different[:40])
    return count


def is_same(old: Answer, new: Answer) -> bool:
    """What is wrong with malformed JSON may be said in other words."""
    if is_malformed(old) and new.body and isinstance(new.body[0], dict):
        return (new.status, new.headers, new.body[0]["code"]) == (old.status, old.headers, 3)
    return new == old


def test_every_path(pair: tuple[Asker, Asker]) -> None:
    assert compare(pair, by_path()) > 300


def test_every_field(pair: tuple[Asker, Asker]) -> None:
    assert compare(pair, by_field()) > 300


def test_stories(pair: tuple[Asker, Asker]) -> None:
    assert compare(pair, stories()) > 50


def test_users(pair: tuple[Asker, Asker]) -> None:
    """The stories again as root, as a user with few rights, with a wrong token and with none."""
    compare(pair, _users())
    for name in ("root", "some", ""):
        for asker in pair:
            asker.token = log_in(asker, name) if name else ""
        compare(pair, stories())


def _users() -> Iterable[Asked]:
    for name in ("root", "some"):
        yield Asked("/v3/auth/user/add", json.dumps({"name": name, "password": "pw"}))
        yield Asked("/v3/auth/role/add", json.dumps({"name": name}))
        yield Asked("/v3/auth/user/grant", json.dumps({"user": name, "role": name}))
    perm = {"permType": "READWRITE", "key": b64("a"), "range_end": b64("c")}
    yield Asked("/v3/auth/role/grant", json.dumps({"name": "some", "perm": perm}))
    yield Asked("/v3/auth/user/get", '{"name":"some"}')
    yield Asked("/v3/auth/role/get", '{"role":"some"}')
    yield Asked("/v3/auth/enable")
    yield Asked("/v3/auth/authenticate", '{"name":"some","password":"wrong"}')


def log_in(asker: Asker, name: str) -> str:
    body = json.dumps({"name": name, "password": "pw"})
    return asker.raw(Asked("/v3/auth/authenticate", body))["token"]
