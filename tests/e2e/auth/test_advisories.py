"""What has gone wrong with etcd's security, and the test that shows that it does not here.

`HELD` has every advisory and every finding of the published audits, and every kind of bad input
that has to do with users and TLS. Tests that are nowhere else are below.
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
from kvorum.common.config import parse_urls
from kvorum.common.net.credentials import Credentials
from kvorum.common.net.dialer import Dialer
from kvorum.common.net.tls.rules import Rules
from kvorum.member.peer.http_client import HttpClient
from tests.harness.certificates import Authority, put
from tests.harness.embedded import config_of, member_on, status, story
from tests.harness.ports import free_port
from tests.harness.project import ROOT
from tests.harness.rpc import PUT, RANGE
from tests.harness.users import auth, checking_users
from tests.integration.common.tls.test_member import secure_config, serving

HERE: Final = "auth/test_advisories.py"
_NO_LOOP: Final = "proxy/test_gateway.py::test_its_own_address_is_refused"
_VERIFIED: Final = "proxy/test_gateway.py::test_srv_records_are_verified_with_tls"
_HAZARDS: Final = "auth/test_hazards.py::test_"
_ACCEPTOR: Final = "tls/test_acceptor.py::test_"
_LIKE_ETCD: Final = "auth/test_like_etcd.py::test_everybody_gets_the_same_answers"

HELD: Final[dict[str, tuple[str, ...]]] = {
    # Advisories
    "CVE-2018-1098, CVE-2018-1099, CVE-2018-5702: pages that a browser is made to ask with": (
        f"{HERE}::test_a_page_of_somebody_else_does_not_reach_the_gateway",
        "api/test_http.py::test_other_host",
        "api/test_http.py::test_some_origins",
    ),
    "CVE-2018-16886: the gateway lends its own certificate's name": (
        "gateway/test_certificates.py::test_a_named_certificate_is_refused_once_users_are_checked",
        "tls/test_member.py::test_a_gateways_certificate_names_nobody",
    ),
    "CVE-2020-15106, CVE-2020-15112: lengths and indexes in the log that cannot be": (
        "wal/test_damage.py::test_any_flipped_byte_is_noticed",
        "wal/test_damage.py::test_junk_right_after_the_end",
        "wal/test_log.py::test_a_hole_between_entries",
        "crash/test_damage.py::test_both_repair_or_both_refuse",
    ),
    "CVE-2020-15113: a data directory that others may read": (
        "bootstrap/test_directories.py::test_others_may_look_at_the_data",
        "bootstrap/test_directories.py::test_directories_are_private",
    ),
    "CVE-2020-15114: the TCP gateway forwards to itself": (_NO_LOOP,),
    "CVE-2020-15136: the TCP gateway trusts SRV records": (_VERIFIED,),
    "CVE-2020-15115: short passwords, which are accepted as in etcd; ARCHITECTURE.md says so": (
        f"{HERE}::test_that_there_is_no_shortest_password_is_said",
    ),
    "CVE-2021-28235: passwords in logs and on disk": (
        f"{_HAZARDS}cve_2021_28235_no_password_is_kept_or_logged",
    ),
    "CVE-2023-32082: names of keys by their lease": (
        f"{_HAZARDS}cve_2023_32082_the_keys_of_a_lease",
    ),
    "CVE-2026-33413: methods without a check": (
        "auth/test_walk.py::test_no_method_serves_whom_it_should_not",
        "auth/test_walk.py::test_what_any_user_may_have",
        _LIKE_ETCD,
    ),
    "CVE-2026-33343: operations inside transactions": (
        f"{_HAZARDS}cve_2026_33343_nested_operations",
    ),
    "CVE-2026-33186: paths without their slash": (
        f"{_HAZARDS}cve_2026_33186_a_path_without_its_slash",
    ),
    "CVE-2026-44283: the former value and the lease of a put": (
        f"{_HAZARDS}cve_2026_44283_what_a_put_reads_and_whose_lease_it_takes",
    ),
    "GHSA-xg4h-6gfc-h4m8: a watch of one key that is one of all": (
        f"{_HAZARDS}ghsa_xg4h_a_watch_to_the_end_is_no_watch_of_a_key",
    ),
    "GHSA-3wh4-j44w-pg92: a revocation list that not all listeners have": (
        "tls/test_member.py::test_all_listeners_have_the_same_rules",
    ),
    "GHSA-6vch-q96h-7gc3: handshakes that never end": (
        f"{_ACCEPTOR}the_silent_are_given_up",
        f"{_ACCEPTOR}the_silent_keep_nobody_out",
    ),
    "GHSA-hrxh-6v49-42gf: rapid resets": (
        "h2/test_abuse.py::test_what_a_hostile_peer_gets",
        "h2/test_abuse.py::test_floods_are_counted_by_time",
    ),
    "3.7.1: limits of requests between members, of heads, of nested costs": (
        "server/test_peer_routes.py::test_bad_requests_about_leases",
        "h2/test_http.py::test_a_slow_head_ends",
        "server/test_quota.py::test_a_transaction_costs_its_dearer_branch_also_inside",
        "peer/test_hostile.py::test_an_announced_message_that_never_comes_takes_no_memory",
    ),
    "3.5.28 to 3.5.33: tokens in the log; a learner that an update makes a voter": (
        f"{HERE}::test_no_signed_token_is_logged",
        "api/test_membership_rpcs.py::test_a_learner_comes_and_goes",
    ),
    # The audit of 2020, by number
    "1, 2, 4, 5: the TCP gateway": (_NO_LOOP, _VERIFIED),
    "3: a directory that was there before": (
        "bootstrap/test_directories.py::test_others_may_look_at_the_data",
    ),
    "6, 7: numbers in the log": ("wal/test_damage.py::test_any_flipped_byte_is_noticed",),
    "8: short passwords": (f"{HERE}::test_that_there_is_no_shortest_password_is_said",),
    "9: the log says that somebody logged in who did not": (
        f"{HERE}::test_the_log_tells_of_logins_as_they_were",
    ),
    "10: a metric that never changes": (
        "api/test_every_metric.py::test_every_metric_is_moved_by_some_work",
    ),
    "11: negative retention": ("config/test_load.py::test_settings_that_cannot_be",),
    "12: passwords in the log": (f"{_HAZARDS}cve_2021_28235_no_password_is_kept_or_logged",),
    "13: a log that is read after it was made": ("wal/test_log.py::test_appending_after_reading",),
    "14: a cluster of -1 members": ("bootstrap/test_discovery_registry.py::test_bad_sizes",),
    "15: weak ciphers": (
        f"{_ACCEPTOR}old_protocols",
        "tls/test_credentials.py::test_cipher_suites",
    ),
    "16: nobody is told that all can read along": (
        f"{HERE}::test_whoever_can_be_read_along_with_is_warned",
    ),
    "17: certificates that nobody looks at": (
        f"{HERE}::test_who_has_no_good_certificate_is_not_spoken_to",
    ),
    # The fuzzing of 2022
    "unknown sort targets and other numbers that are none": (
        "api/test_validate.py::test_ranges_that_may_not",
        "api/test_any_request.py::test_no_request_ends_a_member_now_or_at_its_next_start",
    ),
    "messages of members that make no sense": (
        "server/test_message_filter.py::test_one_forged_message_changes_nothing",
        "server/test_entry_check.py::test_what_nobody_could_apply",
    ),
    "metadata that is no text, and then a label": (f"{HERE}::test_a_version_that_is_no_text",),
    "simple tokens without an index": (f"{_HAZARDS}a_token_that_no_member_knows_yet",),
    # Users, line by line
    "every method by everybody": (
        _LIKE_ETCD,
        "auth/test_walk.py::test_the_walk_knows_every_method",
    ),
    "the same at every door": (
        f"{_HAZARDS}the_same_answer_at_every_door",
        "auth/test_walk_http.py::test_the_gateway_serves_nobody_whom_grpc_does_not",
        "auth/test_clusters.py::test_all_members_hold_the_same_whoever_asked_whom",
    ),
    "tokens that were good once": (
        f"{_HAZARDS}tokens_end_with_what_they_stand_for",
        f"{_HAZARDS}tokens_end_when_users_are_not_checked_any_more",
        f"{_HAZARDS}a_restart_forgets_tokens_and_nothing_else",
        f"{_HAZARDS}an_unused_token_expires_and_a_used_one_does_not",
    ),
    "JSON web tokens that are forged, old, or of the future": (
        "auth/test_jwt.py::test_forged_tokens",
        "auth/test_like_etcd.py::test_signed_tokens_get_the_same_answers",
        f"{HERE}::test_no_signed_token_is_logged",
    ),
    "floods of logins, and long passwords": (
        f"{_HAZARDS}a_flood_of_logins_stalls_nobody",
        f"{_HAZARDS}a_long_password",
    ),
    "finding out who there is": (f"{_HAZARDS}nobody_can_find_out_which_users_there_are",),
    "a watch whose right is gone": (f"{_HAZARDS}a_watch_goes_on_without_its_right",),
    # TLS, line by line
    "certificates that are old, early, unknown, revoked or for something else": (
        f"{_ACCEPTOR}who_does_not_is_refused",
        f"{_ACCEPTOR}the_revoked",
        f"{_ACCEPTOR}a_certificate_of_another_address",
    ),
    "plain text where there is TLS, and the other way round": (
        f"{_ACCEPTOR}plain_text",
        "tls/test_member.py::test_http_beside_grpc",
    ),
    "renegotiation": (f"{HERE}::test_a_handshake_is_not_done_twice",),
    "files that change, or cannot be read": (
        "tls/test_member.py::test_certificates_are_replaced_under_load",
        "tls/test_peers.py::test_members_take_other_certificates_up_under_load",
        "tls/test_credentials.py::test_files_that_cannot_be_used",
    ),
    "sessions that outlive a certificate": (
        f"{_ACCEPTOR}a_session_does_not_outlive_its_certificate",
    ),
    "allowed names, with stars, dots and capitals": (
        f"{_ACCEPTOR}allowed_names",
        "tls/test_credentials.py::test_whom_a_certificate_is_for",
    ),
    "a log behind a link": (f"{HERE}::test_a_log_may_lie_behind_a_link",),
    "secrets on the command line": ("config/test_masking.py::test_command_lines",),
}


@cache
def names_in(file: str) -> set[str]:
    (path,) = (ROOT / "tests").rglob(file)
    tree = ast.parse(path.read_text())
    kinds = (ast.FunctionDef, ast.AsyncFunctionDef)
    return {node.name for node in ast.walk(tree) if isinstance(node, kinds)}


@pytest.mark.parametrize("hazard", HELD)
def test_every_hazard_has_its_test(hazard: str) -> None:
    for place in HELD[hazard]:
        file, _, name = place.partition("::")
        assert name in names_in(file), place


def ask(port: int, body: str, **headers: str) -> tuple[int, bytes]:
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=20)
    try:
        connection.request("POST", "/v3/kv/put", body, headers)
        reply = connection.getresponse()
        return reply.status, reply.read()
    finally:
        connection.close()


@story
async def test_a_page_of_somebody_else_does_not_reach_the_gateway(tmp_path: Path) -> None:
    """Its name was made to stand for this machine, so that the browser has nothing against it."""
    known = {"host_whitelist": ("known.example",), "cors": ("http://known.example:80",)}
    async with member_on(config_of(tmp_path, **known)) as (member, client):
        port = member.config.listen_client_urls[0].port
        put_ = '{"key": "aw=="}'
        found = await asyncio.to_thread(ask, port, put_, Host="evil.example")
        assert found[0] == 421
        assert not (await client.call(RANGE, key=b"k")).kvs
        found = await asyncio.to_thread(ask, port, put_, Host="known.example")
        assert found[0] == 200


def test_that_there_is_no_shortest_password_is_said() -> None:
    text = " ".join((ROOT / "ARCHITECTURE.md").read_text().split())
    assert "there is no minimum length for passwords" in text


@story
async def test_the_log_tells_of_logins_as_they_were(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    async with checking_users(tmp_path) as site:
        await site.root.call(auth("UserAdd"), name="nopw", options={"no_password": True})
        capfd.readouterr()
        for name in ("nopw", "one", "eve"):
            failed = await site.nobody.error(auth("Authenticate"), name=name, password="?")
            assert failed == status(errors.AuthFailed)
        lines = [json.loads(line) for line in capfd.readouterr().err.splitlines()]
    about = [(line["level"], line["msg"], line["user"]) for line in lines if "user" in line]
    message = "invalid authentication was requested"
    assert about == [("warn", message, name) for name in ("nopw", "one", "eve")]


@pytest.mark.parametrize(("host", "level"), [("0.0.0.0", "warn"), ("127.0.0.1", "info")])
@story
async def test_whoever_can_be_read_along_with_is_warned(
    tmp_path: Path, capfd: pytest.CaptureFixture[str], host: str, level: str
) -> None:
    urls = parse_urls(f"http://{host}:{free_port()}")
    async with member_on(config_of(tmp_path, listen_client_urls=urls)):
        pass
    lines = map(json.loads, capfd.readouterr().err.splitlines())
    (line,) = [line for line in lines if line["msg"] == "serving client traffic insecurely"]
    assert line["level"] == level


@story
async def test_who_has_no_good_certificate_is_not_spoken_to(tmp_path: Path) -> None:
    """By members among each other, nor by what else makes connections of its own."""
    authority, other = Authority(tmp_path), Authority(tmp_path, "other")
    here, elsewhere = authority.issue("here"), authority.issue("there", hosts=("there.example",))

    async def tried(served: tuple[str, str, int], rules: Rules) -> bool:
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        context.load_cert_chain(*served[:2])
        asked = asyncio.Event()

        async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            if await reader.readline():
                asked.set()
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")
            writer.close()

        server = await asyncio.start_server(answer, "127.0.0.1", 0, ssl=context)
        port = server.sockets[0].getsockname()[1]
        client = HttpClient(Dialer(Credentials(rules)))
        try:
            await client.request("GET", f"https://127.0.0.1:{port}", "/", timeout=9.0)
        except OSError:
            assert not asked.is_set()
            return False
        finally:
            await client.close()
            server.close()
        return True

    assert await tried(here, Rules(ca_file=authority.ca))
    assert not await tried(here, Rules(ca_file=other.ca))
    assert not await tried(here, Rules())
    assert not await tried(elsewhere, Rules(ca_file=authority.ca))


@story
async def test_a_version_that_is_no_text(tmp_path: Path) -> None:
    """It would become a label of a metric."""
    async with member_on(config_of(tmp_path)) as (member, client):
        port = member.config.listen_client_urls[0].port
        odd = {"Grpc-Metadata-Client-Api-Version": '3.7\xff\xfe"\\'}
        await asyncio.to_thread(lambda: ask(port, '{"key": "aw=="}', **odd))
        http_client = HttpClient(Dialer())
        metrics = await http_client.request("GET", member.client_url, "/metrics", timeout=9.0)
        await http_client.close()
        assert metrics.status == 200
        assert "etcd_server_client_requests_total" in metrics.body.decode()
        await client.call(PUT, key=b"k")


@story
async def test_no_signed_token_is_logged(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    """Neither a good one nor one that cannot be read."""
    put(str(tmp_path / "key"), b"a secret of at least thirty-two bytes")
    options = f"jwt,sign-method=HS256,priv-key={tmp_path / 'key'}"
    async with checking_users(tmp_path, auth_token=options, log_level="debug") as site:
        good = await site.token("one")
        await site.with_token(good).call(RANGE, key=b"k")
        broken = (good[:-5], good.replace(".", "!"), f"{good}.{good}")
        for token in broken:
            refused = await site.with_token(token).error(RANGE, key=b"k")
            assert refused == status(errors.InvalidAuthToken)
    said = "".join(capfd.readouterr())
    assert not any(part in said for part in good.split("."))


@story
async def test_a_handshake_is_not_done_twice(tmp_path: Path) -> None:
    """A client could have us work for nothing."""
    authority = Authority(tmp_path / "tls")
    config = secure_config(authority, client_cert_auth=False, trusted_ca_file="")
    port = config.listen_client_urls[0].port
    async with serving(config):
        command = ["openssl", "s_client", "-tls1_2", "-connect", f"127.0.0.1:{port}"]
        done = await asyncio.to_thread(
            subprocess.run, command, input=b"R\n", capture_output=True, timeout=20, check=False
        )
        said = (done.stdout + done.stderr).decode()
        assert "RENEGOTIATING" in said
        assert "no renegotiation" in said


@story
async def test_a_log_may_lie_behind_a_link(tmp_path: Path) -> None:
    config = config_of(tmp_path)
    async with member_on(config) as (_, client):
        await client.put(b"k")
    log = f"{config.data_dir}/member/wal"
    moved = tmp_path / "elsewhere"
    shutil.move(log, moved)
    os.symlink(moved, log)
    async with member_on(config) as (_, client):
        assert (await client.call(RANGE, key=b"k")).count == 1
        await client.put(b"k")
    assert os.readlink(log) == str(moved)
