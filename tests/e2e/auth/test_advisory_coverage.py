"""Maps each of etcd's known security issues to tests showing that it does not affect Kvorum.

`TESTS_BY_VULNERABILITY` lists every advisory, every published audit finding, and every class of bad
input related to auth and TLS. This module also contains the security tests that do not belong
anywhere else.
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

from harness.auth_enabled_member import auth_rpc, run_member_with_auth
from harness.certificates import CertificateAuthority, write_atomically
from harness.embedded_member import (
    async_test,
    make_member_config,
    run_member_with_config,
    to_grpc_status,
)
from harness.free_ports import free_port
from harness.grpc_client import PUT, RANGE
from harness.polling import HANG_SECONDS
from harness.user_project import ROOT
from kvorum._common import errors
from kvorum._member.config import parse_urls
from kvorum._member.peer.http_client import HttpClient
from kvorum._wire.net.dialer import Dialer
from kvorum._wire.net.tls.config import TlsConfig
from kvorum._wire.net.tls_credentials import TlsCredentials
from tests.integration.wire.net.tls.test_member_listeners import make_mtls_config, run_member

pytestmark = pytest.mark.realtime

THIS_FILE: Final = "auth/test_advisory_coverage.py"
_GATEWAY_LOOP_TEST: Final = (
    "proxy/test_tcp_gateway.py::test_endpoint_equal_to_listen_address_is_rejected"
)
_SRV_TLS_TEST: Final = "proxy/test_tcp_gateway.py::test_srv_records_are_verified_with_tls"
_ATTACK_TESTS: Final = "auth/test_attacks.py"
_ACCEPTOR_TESTS: Final = "net/tls/test_acceptor.py"
_DIFFERENTIAL_TEST: Final = "auth/test_etcd_parity.py::test_simple_token_responses_match_etcd"

TESTS_BY_VULNERABILITY: Final[dict[str, tuple[str, ...]]] = {
    # Advisories
    "CVE-2018-1098, CVE-2018-1099, CVE-2018-5702: CSRF and DNS rebinding": (
        f"{THIS_FILE}::test_host_whitelist_blocks_dns_rebinding",
        "api/test_http_endpoints.py::test_unlisted_host_is_rejected",
        "api/test_http_endpoints.py::test_cors_header_is_sent_only_for_allowed_origins",
    ),
    "CVE-2018-16886: gateway requests use the identity of the gateway's certificate": (
        "gateway/test_cert_cn_auth_rejected.py::test_certificate_with_common_name_is_rejected_when_auth_is_enabled",
        "net/tls/test_member_listeners.py::test_gateway_certificate_does_not_authenticate_user",
    ),
    "CVE-2020-15106, CVE-2020-15112: invalid lengths and indexes in the WAL": (
        "wal/test_corruption.py::test_corrupt_byte_never_yields_wrong_entries",
        "wal/test_corruption.py::test_trailing_garbage_is_ignored_or_rejected",
        "wal/test_log.py::test_gap_between_entries_is_rejected",
        "crash/test_wal_corruption.py::test_corrupt_wal_is_repaired_or_rejected_like_etcd",
    ),
    "CVE-2020-15113: world-readable data directory": (
        "bootstrap/test_datadir_states.py::test_world_readable_directory_logs_warning",
        "bootstrap/test_datadir_states.py::test_directories_are_private",
    ),
    "CVE-2020-15114: the TCP gateway forwards to itself": (_GATEWAY_LOOP_TEST,),
    "CVE-2020-15136: the TCP gateway trusts SRV records": (_SRV_TLS_TEST,),
    "CVE-2020-15115: short passwords, which are accepted as in etcd; the threat model says so": (
        f"{THIS_FILE}::test_lack_of_minimum_password_length_is_documented",
    ),
    "CVE-2021-28235: passwords in logs and on disk": (
        f"{_ATTACK_TESTS}::test_cve_2021_28235_passwords_are_not_stored_or_logged",
    ),
    "CVE-2023-32082: key names leak through leases": (
        f"{_ATTACK_TESTS}::test_cve_2023_32082_lease_does_not_leak_key_names",
    ),
    "CVE-2026-33413: methods without an auth check": (
        "auth/test_endpoints_reject_unauthorized.py::test_every_method_rejects_unauthorized_callers",
        "auth/test_endpoints_reject_unauthorized.py::test_unprivileged_methods_do_not_leak_keys",
        _DIFFERENTIAL_TEST,
    ),
    "CVE-2026-33343: operations inside transactions": (
        f"{_ATTACK_TESTS}::test_cve_2026_33343_nested_operations_require_permission",
    ),
    "CVE-2026-33186: paths without a leading slash": (
        f"{_ATTACK_TESTS}::test_cve_2026_33186_malformed_method_path_is_rejected",
    ),
    "CVE-2026-44283: unchecked prev_kv and lease in a put": (
        f"{_ATTACK_TESTS}::test_cve_2026_44283_prev_kv_and_lease_require_permission",
    ),
    "GHSA-xg4h-6gfc-h4m8: open-ended watch authorized as a single key": (
        f"{_ATTACK_TESTS}::test_ghsa_xg4h_open_ended_watch_requires_range_permission",
    ),
    "GHSA-3wh4-j44w-pg92: CRL not enforced on all listeners": (
        "net/tls/test_member_listeners.py::test_all_tls_listeners_reject_revoked_or_missing_certificates",
    ),
    "GHSA-6vch-q96h-7gc3: handshakes that never end": (
        f"{_ACCEPTOR_TESTS}::test_stalled_handshake_times_out",
        f"{_ACCEPTOR_TESTS}::test_stalled_handshakes_do_not_block_other_clients",
    ),
    "GHSA-hrxh-6v49-42gf: rapid resets": (
        "http2/test_protocol_violations.py::test_violation_resets_stream_or_closes_connection",
        "http2/test_protocol_violations.py::test_frames_within_rate_limit_are_not_a_flood",
    ),
    "3.7.1: limits on peer requests, headers and nested transaction costs": (
        "server/test_peer_routes.py::test_lease_endpoints_reject_invalid_requests",
        "http2/test_http_requests.py::test_slow_headers_time_out",
        "server/test_quota.py::test_txn_cost_is_that_of_costlier_branch_recursively",
        "peer/test_malicious_peers.py::test_incomplete_huge_message_times_out",
    ),
    "3.7.2 to 3.7.5: an explicitly empty range end": (
        f"{_ATTACK_TESTS}::test_explicit_empty_range_end_selects_only_one_key",
        "server/test_request_codec.py::test_empty_range_end_is_not_logged",
    ),
    "3.5.28 to 3.5.33: tokens in the log; a member update promotes a learner": (
        f"{THIS_FILE}::test_jwts_are_never_logged",
        "api/test_membership_rpcs.py::test_learner_is_added_updated_and_removed",
    ),
    # Findings from the 2020 audit, numbered as in the report
    "1, 2, 4, 5: the TCP gateway": (_GATEWAY_LOOP_TEST, _SRV_TLS_TEST),
    "3: permissions of existing directories": (
        "bootstrap/test_datadir_states.py::test_world_readable_directory_logs_warning",
    ),
    "6, 7: invalid numbers in the WAL": (
        "wal/test_corruption.py::test_corrupt_byte_never_yields_wrong_entries",
    ),
    "8: short passwords": (f"{THIS_FILE}::test_lack_of_minimum_password_length_is_documented",),
    "9: failed logins logged as successful": (
        f"{THIS_FILE}::test_failed_logins_are_logged_as_failures",
    ),
    "10: a metric that never changes": (
        "api/test_metric_coverage.py::test_mixed_workload_updates_every_metric",
    ),
    "11: negative retention": ("config/test_loader.py::test_invalid_settings_are_rejected",),
    "12: passwords in the log": (
        f"{_ATTACK_TESTS}::test_cve_2021_28235_passwords_are_not_stored_or_logged",
    ),
    "13: reading a newly created WAL": ("wal/test_log.py::test_appends_continue_after_reopening",),
    "14: a cluster of -1 members": (
        "bootstrap/test_discovery_registry.py::test_invalid_size_is_rejected",
    ),
    "15: weak ciphers": (
        f"{_ACCEPTOR_TESTS}::test_old_ciphers_and_versions_are_rejected",
        "net/tls/test_tls_credentials.py::test_cipher_suites_are_strong_by_default_and_configurable",
    ),
    "16: no warning about unencrypted traffic": (
        f"{THIS_FILE}::test_plaintext_listener_warns_unless_on_loopback",
    ),
    "17: unverified certificates": (
        f"{THIS_FILE}::test_dialer_rejects_invalid_server_certificates",
    ),
    # Findings from the 2022 fuzzing audit
    "unknown sort targets and other invalid enum values": (
        "api/test_kv_validation.py::test_invalid_ranges_are_rejected",
        "api/test_random_requests.py::test_random_requests_do_not_crash_member_or_break_restart",
    ),
    "invalid peer messages": (
        "server/test_peer_message_validator.py::test_isolated_forged_messages_change_nothing",
        "server/test_entry_validation.py::test_unappliable_entry_is_rejected",
    ),
    "non-UTF-8 metadata in a metric label": (
        f"{THIS_FILE}::test_non_utf8_client_version_does_not_break_metrics",
    ),
    "simple tokens without an index": (
        f"{_ATTACK_TESTS}::test_unknown_token_with_future_index_is_eventually_rejected",
    ),
    # Auth checklist
    "every method with every kind of caller": (
        _DIFFERENTIAL_TEST,
        "auth/test_endpoints_reject_unauthorized.py::test_request_table_covers_every_method",
    ),
    "consistent permissions at every entry point": (
        f"{_ATTACK_TESTS}::test_all_read_paths_enforce_same_permissions",
        "auth/test_gateway_and_peer_endpoints.py::test_gateway_rejects_same_callers_as_grpc",
        "auth/test_mixed_cluster.py::test_members_converge_after_requests_to_random_members",
    ),
    "revoked and expired tokens": (
        f"{_ATTACK_TESTS}::test_user_changes_affect_existing_tokens_immediately",
        f"{_ATTACK_TESTS}::test_disabling_auth_invalidates_tokens",
        f"{_ATTACK_TESTS}::test_restart_invalidates_tokens_but_keeps_users",
        f"{_ATTACK_TESTS}::test_token_expires_only_when_unused",
    ),
    "JSON web tokens that are forged, stale, or from a future revision": (
        "auth/test_jwt.py::test_forged_tokens_are_rejected",
        "auth/test_etcd_parity.py::test_jwt_responses_match_etcd",
        f"{THIS_FILE}::test_jwts_are_never_logged",
    ),
    "floods of logins, and long passwords": (
        f"{_ATTACK_TESTS}::test_login_flood_does_not_stall_writes",
        f"{_ATTACK_TESTS}::test_passwords_are_limited_to_72_bytes",
    ),
    "user enumeration": (f"{_ATTACK_TESTS}::test_login_does_not_reveal_which_users_exist",),
    "watches after permission is revoked": (
        "auth/test_lost_permissions.py::test_values_stop_exactly_if_the_permission_is_lost",
    ),
    # TLS checklist
    "certificates that are expired, not yet valid, untrusted, revoked or mismatched": (
        f"{_ACCEPTOR_TESTS}::test_invalid_client_certificate_is_rejected",
        f"{_ACCEPTOR_TESTS}::test_revoked_certificates_are_rejected",
        f"{_ACCEPTOR_TESTS}::test_certificate_must_match_client_address",
    ),
    "plaintext on a TLS port, and vice versa": (
        f"{_ACCEPTOR_TESTS}::test_plaintext_connection_is_rejected_with_hint",
        "net/tls/test_member_listeners.py::test_http_and_grpc_are_served_with_and_without_tls",
    ),
    "renegotiation": (f"{THIS_FILE}::test_tls_renegotiation_is_rejected",),
    "files that change, or cannot be read": (
        "net/tls/test_member_listeners.py::test_certificates_are_replaced_under_load",
        "net/tls/test_peer_connections.py::test_peer_certificates_are_replaced_under_load",
        "net/tls/test_tls_credentials.py::test_unusable_files_raise_descriptive_errors",
    ),
    "sessions that outlive a certificate": (
        f"{_ACCEPTOR_TESTS}::test_session_cannot_be_resumed_after_revocation",
    ),
    "allowed names, with wildcards, dots and uppercase letters": (
        f"{_ACCEPTOR_TESTS}::test_only_allowed_names_and_hosts_are_accepted",
        "net/tls/test_tls_credentials.py::test_host_is_matched_against_subject_alt_names",
    ),
    "symlinked WAL directory": (f"{THIS_FILE}::test_wal_directory_can_be_a_symlink",),
    "secrets on the command line": (
        "config/test_redact.py::test_secrets_in_command_line_are_redacted",
    ),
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
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=HANG_SECONDS)
    try:
        connection.request("POST", "/v3/kv/put", body, headers)
        reply = connection.getresponse()
        return reply.status, reply.read()
    finally:
        connection.close()


@async_test
async def test_host_whitelist_blocks_dns_rebinding(tmp_path: Path) -> None:
    """In a DNS rebinding attack, the attacker makes their own domain resolve to this machine in
    order to bypass the browser's same-origin policy."""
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
    text = " ".join((ROOT / "docs" / "operations/security.md").read_text().split())
    assert "no minimum password length" in text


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
            await client.request("GET", f"https://127.0.0.1:{port}", "/", timeout=HANG_SECONDS)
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
    """The client's API version is used as a metric label, so the member must handle a version
    string that is not valid UTF-8."""
    async with run_member_with_config(make_member_config(tmp_path)) as (member, client):
        port = member.config.listen_client_urls[0].port
        headers = {"Grpc-Metadata-Client-Api-Version": '3.7\xff\xfe"\\'}
        await asyncio.to_thread(lambda: put_via_gateway(port, '{"key": "aw=="}', **headers))
        http_client = HttpClient(Dialer())
        metrics = await http_client.request(
            "GET", member.client_url, "/metrics", timeout=HANG_SECONDS
        )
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
            subprocess.run,
            command,
            input=b"R\n",
            capture_output=True,
            timeout=HANG_SECONDS,
            check=False,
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
