"""Sends the same requests to etcd and Kvorum on behalf of every kind of caller. Compares the
responses and the resulting users, roles and keys.

The main reference is etcd 3.7, which has to be built from source. etcd 3.5 lacks the newer
permission checks, many of which were added in response to security advisories. The comparison with
3.5 is therefore limited to simple KV requests and most of the requests that manage users and roles.
"""

from __future__ import annotations

import os
import random
import time
from pathlib import Path
from typing import Final

import grpc
import jwt

from harness.auth_comparison import (
    AuthTestServer,
    make_client_cert_auth_flags,
    normalize_response,
    start_server_pair,
)
from harness.auth_requests import (
    USER_PERMISSIONS,
    RandomAuthRequestGenerator,
    RequestWithCaller,
)
from harness.certificates import CertificateAuthority
from harness.grpc_client import HASH_KV, RpcResult
from harness.member_process import MemberFactory
from harness.server_binaries import EtcdBinaries
from kvorum._common import errors

CASE_COUNT: Final = int(os.environ.get("KVORUM_DIFF_STEPS") or 1_500)
JWT_SECRET: Final = b"a secret of at least thirty-two bytes"
INVALID_TOKENS: Final = {"garbage": "garbage", "unknown": "AbcdefghijklmnoP.5"}
"""Maps caller names to the invalid tokens that they send. Another caller, "nobody", does not send a
token at all."""

ALL_CALLERS: Final = [
    *("root", "root", "one", "prefix", "open", "open", "roleless", "deleted", "nobody"),
    *INVALID_TOKENS,
]
ETCD35_METHODS: Final = frozenset(
    (
        *("Range", "Put", "DeleteRange", "Authenticate", "AuthEnable"),
        *("UserAdd", "UserGet", "UserList", "UserDelete", "UserChangePassword"),
        *("UserGrantRole", "UserRevokeRole", "RoleAdd", "RoleList", "RoleDelete"),
        "RoleRevokePermission",
    )
)

NormalizedResponse = tuple[str, str, str]


def is_intentional_difference(
    case: RequestWithCaller, expected: NormalizedResponse, actual: NormalizedResponse
) -> bool:
    """Return whether this difference from etcd is intentional."""
    method = case.path.rpartition("/")[2]
    if method == "Authenticate":  # Kvorum does not reveal that a user has no password
        return "no password user" in expected[1] and actual[1] == errors.AuthFailed.message
    # Kvorum keeps anonymous requests out of the Raft log.
    if method == "Txn" and case.caller == "nobody":
        has_operations = "response_" in expected[2].replace("response_txn", "")
        return (expected[0], actual[1]) == ("OK", errors.UserEmpty.message) and not has_operations
    if method == "RangeStream" and actual[1] == errors.AuthOldRevision.message:
        return expected[0] == "OK"  # etcd returns the same error, but only after sending all data
    return False


class DifferentialRunner:
    """Sends each request to both servers and fails at the first difference."""

    def __init__(
        self,
        pair: tuple[AuthTestServer, AuthTestServer],
        seed: int,
        cases: RandomAuthRequestGenerator,
    ) -> None:
        self.pair = pair
        self.counts: dict[str, int] = {}
        self._seed = seed
        self._cases = cases

    def compare_responses(self, count: int) -> None:
        for number in range(count):
            case = self._cases.next_case()
            replies: list[RpcResult] = [server.send_request(case) for server in self.pair]
            expected, actual = (normalize_response(case.path, reply) for reply in replies)
            assert actual == expected or is_intentional_difference(case, expected, actual), (
                self._seed,
                number,
                case,
            )
            self.counts[actual[0]] = self.counts.get(actual[0], 0) + 1

    def compare_state(self) -> None:
        expected, actual = (server.dump_auth_buckets() for server in self.pair)
        assert actual == expected
        hashes = []
        for server in self.pair:
            message = HASH_KV.request().SerializeToString()
            metadata = [("token", server.tokens["root"])]
            reply = server.client.call_raw(HASH_KV.path, message, metadata=metadata)
            hashes.append(HASH_KV.response.FromString(reply.body).hash)
        assert hashes[0] == hashes[1]

    def restart_servers(self) -> None:
        for server in self.pair:
            server.restart()


def test_simple_token_responses_match_etcd(
    members: MemberFactory, etcd37_binary: Path, kvorum: Path, seed: int
) -> None:
    pair = start_server_pair(members, (etcd37_binary, kvorum), [], INVALID_TOKENS)
    runner = DifferentialRunner(
        pair, seed, RandomAuthRequestGenerator(random.Random(seed), ALL_CALLERS)
    )
    runner.compare_responses(CASE_COUNT * 9 // 10)
    runner.compare_state()
    runner.restart_servers()
    runner.compare_state()
    runner.compare_responses(CASE_COUNT // 10)
    runner.compare_state()
    assert (
        min(runner.counts.get(code, 0) for code in ("OK", "PERMISSION_DENIED")) > CASE_COUNT // 10
    )


def test_jwt_responses_match_etcd(
    members: MemberFactory, etcd37_binary: Path, kvorum: Path, seed: int, tmp_path: Path
) -> None:
    """The test includes tokens that have expired, tokens that never expire, and tokens whose auth
    revision is too old or too new."""
    (tmp_path / "secret").write_bytes(JWT_SECRET)
    flag = f"--auth-token=jwt,sign-method=HS256,priv-key={tmp_path / 'secret'}"
    now = int(time.time())
    tokens = {
        "old": sign_jwt("root", 1, exp=now + 9999),
        "old one": sign_jwt("one", 1, exp=now + 9999),
        "future": sign_jwt("open", 10**6, exp=now + 9999),
        "endless": sign_jwt("prefix", 10**6),
        "expired": sign_jwt("root", 10**6, exp=now - 1),
        "forged": jwt.encode({"username": "root", "revision": 10**6}, JWT_SECRET[::-1]),
        "unknown": sign_jwt("eve", 10**6),
        "garbage": "a.b.c",
    }
    pair = start_server_pair(members, (etcd37_binary, kvorum), [flag], tokens)
    runner = DifferentialRunner(
        pair, seed, RandomAuthRequestGenerator(random.Random(seed), [*tokens, "root"])
    )
    runner.compare_responses(CASE_COUNT // 5)
    runner.compare_state()


def test_client_certificate_responses_match_etcd(
    members: MemberFactory, etcd37_binary: Path, kvorum: Path, seed: int, tmp_path: Path
) -> None:
    ca = CertificateAuthority(tmp_path)
    pair = start_server_pair(members, (etcd37_binary, kvorum), make_client_cert_auth_flags(ca), {})
    common_names = ("root", *USER_PERMISSIONS, "roleless", "deleted", "eve", "")
    for name in common_names:
        files = ca.issue(name, file=f"client {name}")
        credentials = grpc.ssl_channel_credentials(
            ca.pem, Path(files.key).read_bytes(), Path(files.cert).read_bytes()
        )
        for server in pair:
            server.add_certificate_client(f"named {name}", credentials)
    runner = DifferentialRunner(
        pair,
        seed,
        RandomAuthRequestGenerator(random.Random(seed), [f"named {name}" for name in common_names]),
    )
    runner.compare_responses(CASE_COUNT // 5)
    runner.compare_state()
    assert (
        min(runner.counts.get(code, 0) for code in ("OK", "PERMISSION_DENIED")) > CASE_COUNT // 50
    )


def sign_jwt(user: str, revision: int, **claims: int) -> str:
    return jwt.encode({"username": user, "revision": revision, **claims}, JWT_SECRET)


def test_responses_match_etcd35_for_unchanged_methods(
    members: MemberFactory, etcd35: EtcdBinaries, kvorum: Path, seed: int
) -> None:
    pair = start_server_pair(members, (etcd35.etcd, kvorum), [], INVALID_TOKENS)
    runner = DifferentialRunner(
        pair, seed, RandomAuthRequestGenerator(random.Random(seed), ALL_CALLERS, ETCD35_METHODS)
    )
    runner.compare_responses(CASE_COUNT // 5)
    runner.compare_state()
