"""Users in a cluster of three, one of its members etcd's."""

from __future__ import annotations

import random
from pathlib import Path

from tests.e2e.auth.cases import Case, Cases
from tests.e2e.auth.pair import FLAGS, Asked
from tests.e2e.auth.test_like_etcd import CASES, EVERYBODY, STRANGERS
from tests.harness.cluster import start_cluster
from tests.harness.member import MemberFactory
from tests.harness.rpc import HASH_KV, STATUS
from tests.harness.wait import wait_for


def test_all_members_hold_the_same_whoever_asked_whom(
    members: MemberFactory, new_etcd: Path, kvorum: Path, seed: int
) -> None:
    """Tokens of one member are good at the others, at once."""
    made = [
        members(binary, name=name, flags=[*FLAGS])
        for name, binary in (("a", kvorum), ("b", new_etcd), ("c", kvorum))
    ]
    start_cluster(made)
    first = Asked(made[0], STRANGERS)
    first.set_up()
    asked = [first, *(Asked(each, first.tokens) for each in made[1:])]
    rng = random.Random(seed)
    cases = Cases(rng, EVERYBODY)
    codes = []
    for number in range(CASES // 5):
        if number % 100 == 0:
            log_in_anywhere(rng, asked)
        codes.append(rng.choice(asked).ask(cases.next()).code)
    assert (
        min(codes.count(code) for code in ("OK", "PERMISSION_DENIED", "UNAUTHENTICATED"))
        > CASES // 100
    )
    wait_for(lambda: len({_hash(each) for each in asked}) == 1, "all to hold the same keys")
    records = [each.records() for each in asked]
    assert records[0] == records[1] == records[2], seed


def log_in_anywhere(rng: random.Random, asked: list[Asked]) -> None:
    """A new token of one member, which then all have to know. etcd's may need a moment: it does not
    wait for the entry that brings the token, but for the one before it."""
    token = rng.choice(asked).log_in("open")
    status = Case("open", STATUS.path, STATUS.request())
    for each in asked:
        each.tokens["open"] = token
        if each.member.name == "b":
            wait_for(lambda each=each: each.ask(status).ok, "etcd to know a token")  # type: ignore[misc]
        else:
            reply = each.ask(status)
            assert reply.ok, (each.member.name, token, reply)


def _hash(asked: Asked) -> int:
    reply = asked.ask(Case("root", HASH_KV.path, HASH_KV.request()))
    return int(HASH_KV.response.FromString(reply.body).hash)
