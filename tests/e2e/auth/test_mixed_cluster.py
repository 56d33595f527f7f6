"""Tests auth in a cluster with two Kvorum members and one etcd member."""

from __future__ import annotations

import random
from pathlib import Path

from harness.auth_comparison import SERVER_FLAGS, AuthTestServer
from harness.auth_requests import RandomAuthRequestGenerator, RequestWithCaller
from harness.grpc_client import HASH_KV, STATUS
from harness.member_process import MemberFactory
from harness.polling import wait_for
from harness.process_cluster import start_cluster
from tests.e2e.auth.test_etcd_parity import ALL_CALLERS, CASE_COUNT, INVALID_TOKENS


def test_members_converge_after_requests_to_random_members(
    members: MemberFactory, etcd37_binary: Path, kvorum: Path, seed: int
) -> None:
    """A token issued by one member is also valid on the others."""
    processes = [
        members(binary, name=name, flags=[*SERVER_FLAGS])
        for name, binary in (("a", kvorum), ("b", etcd37_binary), ("c", kvorum))
    ]
    start_cluster(processes)
    first = AuthTestServer(processes[0], INVALID_TOKENS)
    first.set_up_auth()
    servers = [first, *(AuthTestServer(member, first.tokens) for member in processes[1:])]
    rng = random.Random(seed)
    cases = RandomAuthRequestGenerator(rng, ALL_CALLERS)
    codes = []
    for number in range(CASE_COUNT // 5):
        if number % 100 == 0:
            check_new_token_on_all_members(rng, servers)
        codes.append(rng.choice(servers).send_request(cases.next_case()).code)
    assert (
        min(codes.count(code) for code in ("OK", "PERMISSION_DENIED", "UNAUTHENTICATED"))
        > CASE_COUNT // 100
    )
    wait_for(
        lambda: len({_get_kv_hash(server) for server in servers}) == 1, "all KV hashes to match"
    )
    records = [server.dump_auth_buckets() for server in servers]
    assert records[0] == records[1] == records[2], seed


def check_new_token_on_all_members(rng: random.Random, servers: list[AuthTestServer]) -> None:
    """Log in on a random member and check that all members accept the token.

    The request to etcd may have to be retried. Before etcd checks a token, it is supposed to wait
    until it has applied the log entry that created the token, but it stops waiting one entry too
    early.
    """
    token = rng.choice(servers).log_in("open")
    status = RequestWithCaller("open", STATUS.path, STATUS.request())
    for server in servers:
        server.tokens["open"] = token
        if server.member.name == "b":
            wait_for(
                lambda server=server: server.send_request(status).ok, "etcd to accept the token"
            )
        else:
            reply = server.send_request(status)
            assert reply.ok, (server.member.name, token, reply)


def _get_kv_hash(server: AuthTestServer) -> int:
    reply = server.send_request(RequestWithCaller("root", HASH_KV.path, HASH_KV.request()))
    return int(HASH_KV.response.FromString(reply.body).hash)
