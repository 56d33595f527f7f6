"""Every method, asked by everybody, of a real etcd and of the server under test: the same answers,
and the same users, roles and keys afterwards.

With Go the reference is etcd 3.7. The stock 3.5 does not know the rules that came since, many of
them after advisories: only plain requests on keys, and most for users and roles, are compared.
"""

from __future__ import annotations

import os
import random
import time
from pathlib import Path
from typing import Final

import grpc
import jwt

from kvorum.common import errors
from tests.e2e.auth.cases import GRANTS, Case, Cases
from tests.e2e.auth.pair import Asked, outcome, pair_of, tls_flags
from tests.harness.binaries import Binaries
from tests.harness.certificates import Authority
from tests.harness.member import MemberFactory
from tests.harness.rpc import HASH_KV, Reply

CASES: Final = int(os.environ.get("KVORUM_DIFF_STEPS") or 1_500)
SECRET: Final = b"a secret of at least thirty-two bytes"
STRANGERS: Final = {"garbage": "garbage", "unknown": "AbcdefghijklmnoP.5"}
"""Callers with tokens that are none. One without is called nobody."""

EVERYBODY: Final = [
    *("root", "root", "one", "prefix", "open", "open", "roleless", "deleted", "nobody"),
    *STRANGERS,
]
OLD_METHODS: Final = frozenset(
    (
        *("Range", "Put", "DeleteRange", "Authenticate", "AuthEnable"),
        *("UserAdd", "UserGet", "UserList", "UserDelete", "UserChangePassword"),
        *("UserGrantRole", "UserRevokeRole", "RoleAdd", "RoleList", "RoleDelete"),
        "RoleRevokePermission",
    )
)

Outcome = tuple[str, str, str]


def is_wanted(case: Case, old: Outcome, new: Outcome) -> bool:
    """Whether this difference from etcd is on purpose."""
    method = case.path.rpartition("/")[2]
    if method == "Authenticate":  # that a user has no password is not told to everybody
        return "no password user" in old[1] and new[1] == errors.AuthFailed.message
    if method == "Txn" and case.who == "nobody":  # it touches no key, but the log
        return (old[0], new[1]) == ("OK", errors.UserEmpty.message)
    if method == "RangeStream" and new[1] == errors.AuthOldRevision.message:
        return old[0] == "OK"  # etcd says so, too, but after it has sent everything
    return False


class Run:
    """Puts cases to both servers, and stops at the first difference."""

    def __init__(self, pair: tuple[Asked, Asked], seed: int, cases: Cases) -> None:
        self.pair = pair
        self.counts: dict[str, int] = {}
        self._seed = seed
        self._cases = cases

    def go(self, count: int) -> None:
        for number in range(count):
            case = self._cases.next()
            replies: list[Reply] = [asked.ask(case) for asked in self.pair]
            old, new = (outcome(case.path, reply) for reply in replies)
            assert new == old or is_wanted(case, old, new), (self._seed, number, case)
            self.counts[new[0]] = self.counts.get(new[0], 0) + 1

    def compare_state(self) -> None:
        old, new = (asked.records() for asked in self.pair)
        assert new == old
        hashes = []
        for asked in self.pair:
            message = HASH_KV.request().SerializeToString()
            metadata = [("token", asked.tokens["root"])]
            reply = asked.client.raw(HASH_KV.path, message, metadata=metadata)
            hashes.append(HASH_KV.response.FromString(reply.body).hash)
        assert hashes[0] == hashes[1]

    def restart(self) -> None:
        for asked in self.pair:
            asked.restart()


def test_everybody_gets_the_same_answers(
    members: MemberFactory, new_etcd: Path, kvorum: Path, seed: int
) -> None:
    pair = pair_of(members, (new_etcd, kvorum), [], STRANGERS)
    run = Run(pair, seed, Cases(random.Random(seed), EVERYBODY))
    run.go(CASES * 9 // 10)
    run.compare_state()
    run.restart()
    run.compare_state()
    run.go(CASES // 10)
    run.compare_state()
    assert min(run.counts.get(code, 0) for code in ("OK", "PERMISSION_DENIED")) > CASES // 10


def test_signed_tokens_get_the_same_answers(
    members: MemberFactory, new_etcd: Path, kvorum: Path, seed: int, tmp_path: Path
) -> None:
    """Those of an old and of a future auth revision, without an end, and expired ones, too."""
    (tmp_path / "secret").write_bytes(SECRET)
    flag = f"--auth-token=jwt,sign-method=HS256,priv-key={tmp_path / 'secret'}"
    now = int(time.time())
    tokens = {
        "old": signed("root", 1, exp=now + 9999),
        "old one": signed("one", 1, exp=now + 9999),
        "future": signed("open", 10**6, exp=now + 9999),
        "endless": signed("prefix", 10**6),
        "expired": signed("root", 10**6, exp=now - 1),
        "forged": jwt.encode({"username": "root", "revision": 10**6}, SECRET[::-1]),
        "unknown": signed("eve", 10**6),
        "garbage": "a.b.c",
    }
    pair = pair_of(members, (new_etcd, kvorum), [flag], tokens)
    run = Run(pair, seed, Cases(random.Random(seed), [*tokens, "root"]))
    run.go(CASES // 5)
    run.compare_state()


def test_who_is_named_by_a_certificate_gets_the_same_answers(
    members: MemberFactory, new_etcd: Path, kvorum: Path, seed: int, tmp_path: Path
) -> None:
    authority = Authority(tmp_path)
    pair = pair_of(members, (new_etcd, kvorum), tls_flags(authority), {})
    known = ("root", *GRANTS, "roleless", "deleted", "eve", "")
    for name in known:
        files = authority.issue(name, file=f"client {name}")
        credentials = grpc.ssl_channel_credentials(
            authority.pem, Path(files.key).read_bytes(), Path(files.cert).read_bytes()
        )
        for asked in pair:
            asked.know(f"named {name}", credentials)
    run = Run(pair, seed, Cases(random.Random(seed), [f"named {name}" for name in known]))
    run.go(CASES // 5)
    run.compare_state()
    assert min(run.counts.get(code, 0) for code in ("OK", "PERMISSION_DENIED")) > CASES // 50


def signed(user: str, revision: int, **claims: int) -> str:
    return jwt.encode({"username": user, "revision": revision, **claims}, SECRET)


def test_the_stock_etcd_gives_the_same_answers_where_the_rules_are_old(
    members: MemberFactory, reference: Binaries, kvorum: Path, seed: int
) -> None:
    pair = pair_of(members, (reference.etcd, kvorum), [], STRANGERS)
    run = Run(pair, seed, Cases(random.Random(seed), EVERYBODY, OLD_METHODS))
    run.go(CASES // 5)
    run.compare_state()
