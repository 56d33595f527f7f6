"""Maps etcd's known security issues to the tests that show Kvorum is not affected.

`TESTS_BY_VULNERABILITY` lists every advisory, every published audit finding, and every class of bad
input related to auth and TLS. This module also contains the tests that fit nowhere else.
"""

from __future__ import annotations

import ast
import asyncio
import http.client
import json
import os
import shutil
import ssl
import subprocess
from functools import cache
from pathlib import Path
from typing import Final

import pytest

from kvorum.common import errors
from kvorum.config import parse_urls
from kvorum.member.peer.http_client import HttpClient
from kvorum.net.dialer import Dialer
from kvorum.net.tls.config import TlsConfig
from kvorum.net.tls_credentials import TlsCredentials
from tests.harness.auth_enabled_member import auth_rpc, run_member_with_auth
from tests.harness.certificates import CertificateAuthority, write_atomically
from tests.harness.embedded_member import (
    async_test,
    make_member_config,
    run_member_with_config,
    to_grpc_status,
)
from tests.harness.free_ports import free_port
from tests.harness.grpc_client import PUT, RANGE
from tests.harness.user_project import ROOT
from tests.integration.net.tls.test_member_listeners import make_mtls_config, run_member

THIS_FILE: Final = "auth/test_advisories.py"
_GATEWAY_LOOP_TEST: Final = "proxy/test_tcp_gateway.py::test_its_own_address_is_refused"
_SRV_TLS_TEST: Final = "proxy/test_tcp_gateway.py::test_srv_records_are_verified_with_tls"
_ATTACK_TESTS: Final = "auth/test_attacks.py::test_"
_ACCEPTOR_TESTS: Final = "tests/integration/net/tls/test_acceptor.py::test_"
_DIFFERENTIAL_TEST: Final = "auth/test_etcd_parity.py::test_everybody_gets_the_same_answers"

TESTS_BY_VULNERABILITY: Final[dict[str, tuple[str, ...]]] = {
    # Advisories
    "CVE-2018-1098, CVE-2018-1099, CVE-2018-5702: CSRF and DNS rebinding": (
        f"{THIS_FILE}::test_a_page_of_somebody_else_does_not_reach_the_gateway",
        "api/test_http_endpoints.py::test_other_host",
        "api/test_http_endpoints.py::test_some_origins",
    ),
    "CVE-2018-16886: gateway requests use the identity of the gateway's certificate": (
        "gateway/test_client_cert_auth.py::test_a_named_certificate_is_refused_once_users_are_checked",
        "tests/integration/net/tls/test_member_listeners.py::test_a_gateways_certificate_names_nobody",
    ),
    "CVE-2020-15106, CVE-2020-15112: invalid lengths and indexes in the WAL": (
        "wal/test_corruption.py::test_any_flipped_byte_is_noticed",
        "wal/test_corruption.py::test_junk_right_after_the_end",
        "wal/test_log.py::test_a_hole_between_entries",
        "crash/test_wal_corruption.py::test_both_repair_or_both_refuse",
    ),
    "CVE-2020-15113: world-readable data directory": (
        "bootstrap/test_datadir_states.py::test_others_may_look_at_the_data",
        "bootstrap/test_datadir_states.py::test_directories_are_private",
    ),
    "CVE-2020-15114: the TCP gateway forwards to itself": (_GATEWAY_LOOP_TEST,),
    "CVE-2020-15136: the TCP gateway trusts SRV records": (_SRV_TLS_TEST,),
    "CVE-2020-15115: short passwords, which are accepted as in etcd; ARCHITECTURE.md says so": (
        f"{THIS_FILE}::test_that_there_is_no_shortest_password_is_said",
    ),
    "CVE-2021-28235: passwords in logs and on disk": (
        f"{_ATTACK_TESTS}cve_2021_28235_no_password_is_kept_or_logged",
    ),
    "CVE-2023-32082: key names leak through leases": (
        f"{_ATTACK_TESTS}cve_2023_32082_the_keys_of_a_lease",
    ),
    "CVE-2026-33413: methods without an auth check": (
        "auth/test_all_endpoints.py::test_no_method_serves_whom_it_should_not",
        "auth/test_all_endpoints.py::test_what_any_user_may_have",
        _DIFFERENTIAL_TEST,
    ),
    "CVE-2026-33343: operations inside transactions": (
        f"{_ATTACK_TESTS}cve_2026_33343_nested_operations",
    ),
    "CVE-2026-33186: paths without a leading slash": (
        f"{_ATTACK_TESTS}cve_2026_33186_a_path_without_its_slash",
    ),
    "CVE-2026-44283: unchecked prev_kv and lease in a put": (
        f"{_ATTACK_TESTS}cve_2026_44283_what_a_put_reads_and_whose_lease_it_takes",
    ),
    "GHSA-xg4h-6gfc-h4m8: open-ended watch authorized as a single key": (
        f"{_ATTACK_TESTS}ghsa_xg4h_a_watch_to_the_end_is_no_watch_of_a_key",
    ),
    "GHSA-3wh4-j44w-pg92: CRL not enforced on all listeners": (
        "tests/integration/net/tls/test_member_listeners.py::test_all_listeners_have_the_same_rules",
    ),
    "GHSA-6vch-q96h-7gc3: handshakes that never end": (
        f"{_ACCEPTOR_TESTS}the_silent_are_given_up",
        f"{_ACCEPTOR_TESTS}the_silent_keep_nobody_out",
    ),
    "GHSA-hrxh-6v49-42gf: rapid resets": (
        "tests/integration/http2/test_protocol_violations.py::test_what_a_hostile_peer_gets",
        "tests/integration/http2/test_protocol_violations.py::test_floods_are_counted_by_time",
    ),
    "3.7.1: limits on peer requests, headers and nested transaction costs": (
        "server/test_peer_routes.py::test_bad_requests_about_leases",
        "tests/integration/http2/test_http_requests.py::test_a_slow_head_ends",
        "server/test_quota.py::test_a_transaction_costs_its_dearer_branch_also_inside",
        "peer/test_malicious_peers.py::test_an_announced_message_that_never_comes_takes_no_memory",
    ),
    "3.5.28 to 3.5.33: tokens in the log; a member update promotes a learner": (
        f"{THIS_FILE}::test_no_signed_token_is_logged",
        "api/test_membership_rpcs.py::test_a_learner_comes_and_goes",
    ),
    # Findings of the 2020 audit, by number
    "1, 2, 4, 5: the TCP gateway": (_GATEWAY_LOOP_TEST, _SRV_TLS_TEST),
    "3: permissions of existing directories": (
        "bootstrap/test_datadir_states.py::test_others_may_look_at_the_data",
    ),
    "6, 7: invalid numbers in the WAL": (
        "wal/test_corruption.py::test_any_flipped_byte_is_noticed",
    ),
    "8: short passwords": (f"{THIS_FILE}::test_that_there_is_no_shortest_password_is_said",),
    "9: failed logins logged as successful": (
        f"{THIS_FILE}::test_the_log_tells_of_logins_as_they_were",
    ),
    "10: a metric that never changes": (
        "api/test_metric_coverage.py::test_every_metric_is_moved_by_some_work",
    ),
    "11: negative retention": ("tests/unit/config/test_loader.py::test_settings_that_cannot_be",),
    "12: passwords in the log": (f"{_ATTACK_TESTS}cve_2021_28235_no_password_is_kept_or_logged",),
    "13: reading a newly created WAL": ("wal/test_log.py::test_appending_after_reading",),
    "14: a cluster of -1 members": ("bootstrap/test_discovery_registry.py::test_bad_sizes",),
    "15: weak ciphers": (
        f"{_ACCEPTOR_TESTS}old_protocols",
        "tests/integration/net/tls/test_tls_credentials.py::test_cipher_suites",
    ),
    "16: no warning about unencrypted traffic": (
        f"{THIS_FILE}::test_whoever_can_be_read_along_with_is_warned",
    ),
    "17: unverified certificates": (
        f"{THIS_FILE}::test_who_has_no_good_certificate_is_not_spoken_to",
    ),
    # Findings of the 2022 fuzzing audit
    "unknown sort targets and other invalid enum values": (
        "api/test_kv_validation.py::test_ranges_that_may_not",
        "api/test_random_requests.py::test_no_request_ends_a_member_now_or_at_its_next_start",
    ),
    "invalid peer messages": (
        "server/test_message_filter.py::test_one_forged_message_changes_nothing",
        "server/test_entry_validation.py::test_what_nobody_could_apply",
    ),
    "non-UTF-8 metadata in a metric label": (f"{THIS_FILE}::test_a_version_that_is_no_text",),
    "simple tokens without an index": (f"{_ATTACK_TESTS}a_token_that_no_member_knows_yet",),
    # Auth checklist
    "every method with every kind of caller": (
        _DIFFERENTIAL_TEST,
        "auth/test_all_endpoints.py::test_the_walk_knows_every_method",
    ),
    "consistent permissions at every entry point": (
        f"{_ATTACK_TESTS}the_same_answer_at_every_door",
        "auth/test_gateway_and_peer_endpoints.py::test_the_gateway_serves_nobody_whom_grpc_does_not",
        "auth/test_mixed_cluster.py::test_all_members_hold_the_same_whoever_asked_whom",
    ),
    "revoked and expired tokens": (
        f"{_ATTACK_TESTS}tokens_end_with_what_they_stand_for",
        f"{_ATTACK_TESTS}tokens_end_when_users_are_not_checked_any_more",
        f"{_ATTACK_TESTS}a_restart_forgets_tokens_and_nothing_else",
        f"{_ATTACK_TESTS}an_unused_token_expires_and_a_used_one_does_not",
    ),
    "JSON web tokens that are forged, stale, or from a future revision": (
        "auth/test_jwt.py::test_forged_tokens",
        "auth/test_etcd_parity.py::test_signed_tokens_get_the_same_answers",
        f"{THIS_FILE}::test_no_signed_token_is_logged",
    ),
    "floods of logins, and long passwords": (
        f"{_ATTACK_TESTS}a_flood_of_logins_stalls_nobody",
        f"{_ATTACK_TESTS}a_long_password",
    ),
    "user enumeration": (f"{_ATTACK_TESTS}nobody_can_find_out_which_users_there_are",),
    "watches after permission is revoked": (f"{_ATTACK_TESTS}a_watch_goes_on_without_its_right",),
    # TLS checklist
    "certificates that are expired, not yet valid, untrusted, revoked or mismatched": (
        f"{_ACCEPTOR_TESTS}who_does_not_is_refused",
        f"{_ACCEPTOR_TESTS}the_revoked",
        f"{_ACCEPTOR_TESTS}a_certificate_of_another_address",
    ),
    "plaintext on a TLS port, and vice versa": (
        f"{_ACCEPTOR_TESTS}plain_text",
        "tests/integration/net/tls/test_member_listeners.py::test_http_beside_grpc",
    ),
    "renegotiation": (f"{THIS_FILE}::test_a_handshake_is_not_done_twice",),
    "files that change, or cannot be read": (
        "tests/integration/net/tls/test_member_listeners.py::test_certificates_are_replaced_under_load",
        "tests/integration/net/tls/test_peer_connections.py::test_members_take_other_certificates_up_under_load",
        "tests/integration/net/tls/test_tls_credentials.py::test_files_that_cannot_be_used",
    ),
    "sessions that outlive a certificate": (
        f"{_ACCEPTOR_TESTS}a_session_does_not_outlive_its_certificate",
    ),
    "allowed names, with wildcards, dots and uppercase letters": (
        f"{_ACCEPTOR_TESTS}allowed_names",
        "tests/integration/net/tls/test_tls_credentials.py::test_whom_a_certificate_is_for",
    ),
    "symlinked WAL directory": (f"{THIS_FILE}::test_a_log_may_lie_behind_a_link",),
    "secrets on the command line": ("tests/unit/config/test_redact.py::test_command_lines",),
}


@cache
def list_function_names(file: str) -> set[str]:
    (path,) = (ROOT / "tests").rglob(file)
    tree = ast.parse(path.read_text())
    kinds = (ast.FunctionDef, ast.AsyncFunctionDef)
    return {node.name for node in ast.walk(tree) if isinstance(node, kinds)}


@pytest.mark.parametrize("vulnerability", TESTS_BY_VULNERABILITY)
def test_every_vulnerability_has_a_test(vulnerability: str) -> None:
    for test_id in TESTS_BY_VULNERABILITY[vulnerability]:
        file, _, name = test_id.partition("::")
        assert name in list_function_names(file), test_id


def put_via_gateway(port: int, body: str, **headers: str) -> tuple[int, bytes]:
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=20)
    try:
        connection.request("POST", "/v3/kv/put", body, headers)
        reply = connection.getresponse()
        return reply.status, reply.read()
    finally:
        connection.close()


@async_test
async def test_host_whitelist_blocks_dns_rebinding(tmp_path: Path) -> None:
    """The attacker's domain resolves to this machine, which bypasses the same-origin policy."""
    settings = {"host_whitelist": ("known.example",), "cors": ("http://known.example:80",)}
    async with run_member_with_config(make_member_config(tmp_path, **settings)) as (member, client):
        port = member.config.listen_client_urls[0].port
        body = '{"key": "aw=="}'
        response = await asyncio.to_thread(put_via_gateway, port, body, Host="evil.example")
        assert response[0] == 421
        assert not (await client.call(RANGE, key=b"k")).kvs
        response = await asyncio.to_thread(put_via_gateway, port, body, Host="known.example")
        assert response[0] == 200


def test_lack_of_minimum_password_length_is_documented() -> None:
    text = " ".join((ROOT / "ARCHITECTURE.md").read_text().split())
    assert "there is no minimum length for passwords" in text


@async_test
async def test_failed_logins_are_logged_as_failures(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    async with run_member_with_auth(tmp_path) as env:
        await env.root.call(auth_rpc("UserAdd"), name="nopw", options={"no_password": True})
        capfd.readouterr()
        for name in ("nopw", "one", "eve"):
            error = await env.anonymous.expect_error(
                auth_rpc("Authenticate"), name=name, password="?"
            )
            assert error == to_grpc_status(errors.AuthFailed)
        lines = [json.loads(line) for line in capfd.readouterr().err.splitlines()]
    logged = [(line["level"], line["msg"], line["user"]) for line in lines if "user" in line]
    message = "invalid authentication was requested"
    assert logged == [("warn", message, name) for name in ("nopw", "one", "eve")]


@pytest.mark.parametrize(("host", "level"), [("0.0.0.0", "warn"), ("127.0.0.1", "info")])
@async_test
async def test_plaintext_listener_warns_unless_on_loopback(
    tmp_path: Path, capfd: pytest.CaptureFixture[str], host: str, level: str
) -> None:
    urls = parse_urls(f"http://{host}:{free_port()}")
    async with run_member_with_config(make_member_config(tmp_path, listen_client_urls=urls)):
        pass
    lines = map(json.loads, capfd.readouterr().err.splitlines())
    (line,) = [line for line in lines if line["msg"] == "serving client traffic insecurely"]
    assert line["level"] == level


@async_test
async def test_dialer_rejects_invalid_server_certificates(tmp_path: Path) -> None:
    """The dialer is used for peer traffic and all other outgoing connections."""
    ca, other_ca = CertificateAuthority(tmp_path), CertificateAuthority(tmp_path, "other")
    local_cert, wrong_host_cert = ca.issue("here"), ca.issue("there", hosts=("there.example",))

    async def can_connect(server_cert: tuple[str, str, int], policy: TlsConfig) -> bool:
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        context.load_cert_chain(*server_cert[:2])
        received = asyncio.Event()

        async def handle_connection(
            reader: asyncio.StreamReader, writer: asyncio.StreamWriter
        ) -> None:
            if await reader.readline():
                received.set()
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")
            writer.close()

        server = await asyncio.start_server(handle_connection, "127.0.0.1", 0, ssl=context)
        port = server.sockets[0].getsockname()[1]
        client = HttpClient(Dialer(TlsCredentials(policy)))
        try:
            await client.request("GET", f"https://127.0.0.1:{port}", "/", timeout=9.0)
        except OSError:
            assert not received.is_set()
            return False
        finally:
            await client.close()
            server.close()
        return True

    assert await can_connect(local_cert, TlsConfig(ca_file=ca.ca_file))
    assert not await can_connect(local_cert, TlsConfig(ca_file=other_ca.ca_file))
    assert not await can_connect(local_cert, TlsConfig())
    assert not await can_connect(wrong_host_cert, TlsConfig(ca_file=ca.ca_file))


@async_test
async def test_non_utf8_client_version_does_not_break_metrics(tmp_path: Path) -> None:
    """The client API version is used as a metric label."""
    async with run_member_with_config(make_member_config(tmp_path)) as (member, client):
        port = member.config.listen_client_urls[0].port
        headers = {"Grpc-Metadata-Client-Api-Version": '3.7\xff\xfe"\\'}
        await asyncio.to_thread(lambda: put_via_gateway(port, '{"key": "aw=="}', **headers))
        http_client = HttpClient(Dialer())
        metrics = await http_client.request("GET", member.client_url, "/metrics", timeout=9.0)
        await http_client.close()
        assert metrics.status == 200
        assert "etcd_server_client_requests_total" in metrics.body.decode()
        await client.call(PUT, key=b"k")


@async_test
async def test_jwts_are_never_logged(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    """Neither valid nor malformed tokens appear in the log."""
    write_atomically(str(tmp_path / "key"), b"a secret of at least thirty-two bytes")
    options = f"jwt,sign-method=HS256,priv-key={tmp_path / 'key'}"
    async with run_member_with_auth(tmp_path, auth_token=options, log_level="debug") as env:
        valid_token = await env.get_token("one")
        await env.client_with_token(valid_token).call(RANGE, key=b"k")
        malformed_tokens = (
            valid_token[:-5],
            valid_token.replace(".", "!"),
            f"{valid_token}.{valid_token}",
        )
        for token in malformed_tokens:
            error = await env.client_with_token(token).expect_error(RANGE, key=b"k")
            assert error == to_grpc_status(errors.InvalidAuthToken)
    output = "".join(capfd.readouterr())
    assert not any(part in output for part in valid_token.split("."))


@async_test
async def test_tls_renegotiation_is_rejected(tmp_path: Path) -> None:
    """Renegotiation would let a client waste the server's CPU time."""
    ca = CertificateAuthority(tmp_path / "tls")
    config = make_mtls_config(ca, client_cert_auth=False, trusted_ca_file="")
    port = config.listen_client_urls[0].port
    async with run_member(config):
        command = ["openssl", "s_client", "-tls1_2", "-connect", f"127.0.0.1:{port}"]
        result = await asyncio.to_thread(
            subprocess.run, command, input=b"R\n", capture_output=True, timeout=20, check=False
        )
        output = (result.stdout + result.stderr).decode()
        assert "RENEGOTIATING" in output
        assert "no renegotiation" in output


@async_test
async def test_wal_directory_can_be_a_symlink(tmp_path: Path) -> None:
    config = make_member_config(tmp_path)
    async with run_member_with_config(config) as (_, client):
        await client.put(b"k")
    wal_dir = f"{config.data_dir}/member/wal"
    moved = tmp_path / "elsewhere"
    shutil.move(wal_dir, moved)
    os.symlink(moved, wal_dir)
    async with run_member_with_config(config) as (_, client):
        assert (await client.call(RANGE, key=b"k")).count == 1
        await client.put(b"k")
    assert os.readlink(wal_dir) == str(moved)
