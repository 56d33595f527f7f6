"""Tests that every field in an Insight response has an access level, and that secrets do not leak
to unauthorized users."""

from __future__ import annotations

import asyncio
import json
import urllib.error
import urllib.request
from base64 import b64decode
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from google.protobuf.message import Message

from harness.auth_enabled_member import AuthEnabledMember, run_member_with_auth
from harness.embedded_member import MemberClient, async_test
from harness.grpc_client import LEASE_GRANT, RpcMethod
from harness.inprocess_sidecar_accessor import get_sidecar_insight
from kvorum._member.api.method_table import METHODS
from kvorum._operations.sidecar.insight.field_visibility import FIELD_VISIBILITY
from kvorum._operations.sidecar.insight.handlers.diagnose import redact_cluster_state
from kvorum._operations.sidecar.insight.rules.rule_engine import diagnose_cluster
from kvorum._wire.pb import authpb
from kvorum._wire.pb import insightpb as pb
from tests.integration.operations.sidecar.insight.async_insight_client import (
    INSIGHT_SERVICE,
    QUERY_METHODS,
)
from tests.integration.operations.sidecar.insight.cluster_state_builders import (
    DAY_MS,
    GIB,
    NOW_MS,
    make_cluster_state,
    make_report,
)

SECRET_ARCHIVE = "s3://hidden-bucket/of-backups"
SECRET_CERT_PATH = "/etc/hidden-folder/tls.crt"
SECRET_ERROR = "hidden-host refused"
SECRET_USER = "hidden-user"
SECRET_KEY = "hidden-key"
ROOT_ONLY_SECRETS = (SECRET_ARCHIVE, "hidden-folder", "hidden-name", "hidden-host", SECRET_USER)
"""Strings that must never be revealed to any user other than root."""


def _iter_response_descriptors() -> Iterator[Any]:
    """Yield the descriptor of every message type that can appear in an Insight response."""
    pending = [
        rpc.response.DESCRIPTOR for rpc in METHODS.values() if rpc.service == INSIGHT_SERVICE
    ]
    seen = set()
    while pending:
        descriptor = pending.pop()
        if descriptor.full_name not in seen:
            seen.add(descriptor.full_name)
            yield descriptor
            pending += [field.message_type for field in descriptor.fields if field.message_type]


def test_every_field_has_exactly_one_access_level() -> None:
    """If this fails, decide who may see the new field and add it to `FIELD_VISIBILITY`."""
    listed = {
        name: sorted(" ".join(visibility).split()) for name, visibility in FIELD_VISIBILITY.items()
    }
    assert listed == {
        descriptor.full_name: sorted(f.name for f in descriptor.fields)
        for descriptor in _iter_response_descriptors()
    }


class _FailingBackupService:
    """A fake backup service that reports errors and has a secret archive URL."""

    def build_report(self, status: object) -> pb.BackupReport:
        return pb.BackupReport(
            member=1,
            name="m",
            archive=SECRET_ARCHIVE,
            taking=True,
            errors=[SECRET_ERROR],
            damage=SECRET_ERROR,
        )

    def trigger(self, action: int) -> None:
        pass

    async def list_archive(self) -> pb.BackupsResponse:
        return pb.BackupsResponse(timelines=[pb.BackupTimeline(name="hidden-name")])


class _FakeDiskStatus:
    data_space = wal_space = None
    certificates = (
        pb.Certificate(use="server", file=SECRET_CERT_PATH, name="hidden-name", ends=NOW_MS // 10),
    )

    has_unread_certificates = False

    def start_refresh(self) -> None:
        pass

    async def refresh(self) -> None:
        pass


async def _inject_secrets(server: AuthEnabledMember) -> None:
    insight: Any = await get_sidecar_insight(server.member)
    insight.backups, insight.disk = _FailingBackupService(), _FakeDiskStatus()
    await server.add_user(SECRET_USER, (authpb.Permission.READWRITE, b"\0", b"\0"))
    await server.add_user("reader", (authpb.Permission.READ, SECRET_KEY.encode(), b""))
    writer = await server.login(SECRET_USER)
    lease = (await writer.call(LEASE_GRANT, TTL=600)).ID
    await writer.put(SECRET_KEY.encode(), b"v", lease=lease)
    await writer.put(b"%s/%x" % (SECRET_KEY.encode(), lease), lease=lease)
    for number in range(12):
        await writer.put(b"%s/%d" % (SECRET_KEY.encode(), number))


async def _collect_response_text(client: MemberClient, rpc: Any) -> str:
    """Call a method with several different requests, and return all responses and errors as
    text."""
    text = ""
    for fields in (
        {},
        {"key": SECRET_KEY.encode()},
        {"prefix": SECRET_KEY.encode()},
        {"local": True},
    ):
        supported = {
            name: value for name, value in fields.items() if name in _get_field_names(rpc.request)
        }
        if supported or not fields:
            request = rpc.request(**supported, **_get_extra_request_fields(rpc))
            try:
                response: Message = await client.call(
                    RpcMethod(rpc.path, rpc.request, rpc.response),
                    **{field.name: value for field, value in request.ListFields()},
                )
            except Exception as error:  # error messages can leak secrets too
                text += str(error)
            else:
                text += str(response)
    return text


def _get_field_names(request: type[Message]) -> set[str]:
    return {field.name for field in request.DESCRIPTOR.fields}


def _get_extra_request_fields(rpc: Any) -> dict[str, Any]:
    """Return the request fields that make a method respond in more detail."""
    return {"Writers": {"revisions": range(1, 20)}, "Backups": {"contents": True}}.get(rpc.name, {})


@pytest.mark.realtime
@async_test
async def test_grpc_responses_do_not_leak_secrets(tmp_path: Path) -> None:
    async with run_member_with_auth(tmp_path) as server:
        await _inject_secrets(server)
        clients = {name: await server.login(name) for name in ("roleless", "reader")}
        responses = {
            name: {rpc.name: await _collect_response_text(client, rpc) for rpc in QUERY_METHODS}
            for name, client in {**clients, "root": server.root}.items()
        }
        root_text = "".join(responses["root"].values())
        for secret in (*ROOT_ONLY_SECRETS, SECRET_KEY):
            assert secret in root_text, f"{secret} is missing even from root's responses"
        for name in clients:
            for method, text in responses[name].items():
                leaked = [secret for secret in ROOT_ONLY_SECRETS if secret in text]
                assert not leaked, f"{method} leaks to {name} {leaked}: {text}"
        assert SECRET_KEY not in "".join(responses["roleless"].values())
        methods_with_key = {
            method for method, text in responses["reader"].items() if SECRET_KEY in text
        }
        assert methods_with_key == {"Versions"}


@pytest.mark.realtime
@async_test
async def test_json_responses_do_not_leak_secrets(tmp_path: Path) -> None:
    async with run_member_with_auth(tmp_path) as server:
        await _inject_secrets(server)
        token = await server.get_token("reader")
        port = server.member.server.config.listen_client_urls[0].port
        key = "aGlkZGVuLWtleQ=="
        assert b64decode(key).decode() == SECRET_KEY
        text = ""
        for rpc in QUERY_METHODS:
            body = {"key": key} if "key" in _get_field_names(rpc.request) else {}
            text += await asyncio.to_thread(_post_json, port, rpc.gateway_paths[0], body, token)
        assert '"versions"' in text
        assert not [secret for secret in ROOT_ONLY_SECRETS if secret in text]


def _post_json(port: int, path: str, body: object, token: str) -> str:
    request = urllib.request.Request(
        f"http://127.0.0.1:{port}{path}", json.dumps(body).encode(), {"Authorization": token}
    )
    try:
        with urllib.request.urlopen(request) as response:
            return str(response.read().decode())
    except urllib.error.HTTPError as error:
        return error.read().decode()


def _make_cluster_state_with_secrets() -> Any:
    """Return a cluster state that triggers all the findings whose text can contain a secret."""
    certificate = pb.Certificate(
        use="server", file=SECRET_CERT_PATH, name="hidden-name", ends=NOW_MS + 1
    )
    backup = pb.BackupReport(
        archive=SECRET_ARCHIVE,
        newest=NOW_MS - DAY_MS,
        errors=[SECRET_ERROR],
        damage=SECRET_ERROR,
        taking=True,
    )
    unhealthy = make_report(
        "n1", db_size=7 * GIB, certificates=[certificate], backup=backup, cpu=1.0
    )
    size = pb.PrefixSize(prefix=SECRET_KEY.encode(), growth=1e9)
    load = pb.Load(
        user=SECRET_USER, address="10.9.9.9", prefix=SECRET_KEY.encode(), calls=1e5, bytes=1e9
    )
    return make_cluster_state(
        unhealthy,
        make_report("n2"),
        space=pb.SpaceResponse(full_in=3600, growth=1e9, prefixes=[size]),
        traffic=pb.TrafficResponse(senders=[load], all=load),
        baseline_traffic=pb.TrafficResponse(),
    )


def test_findings_hide_secrets_from_non_root_users() -> None:
    secrets = (SECRET_ARCHIVE, *ROOT_ONLY_SECRETS[1:], SECRET_KEY, "10.9.9.9")
    unredacted, public = (
        diagnose_cluster(_make_cluster_state_with_secrets()),
        diagnose_cluster(redact_cluster_state(_make_cluster_state_with_secrets())),
    )
    assert {secret for secret in secrets if secret in str(unredacted)} == set(secrets)
    assert not [secret for secret in secrets if secret in str(public)]
    # Non-root users can still see what is wrong.
    rules = {finding.rule for finding in unredacted.findings} - {"flood"}
    assert {finding.rule for finding in public.findings} == rules
    assert {"certificate", "backup-bad", "backup-late", "nearly-full"} <= rules


@pytest.mark.parametrize("name", ["errors", "damage"])
def test_non_root_users_see_placeholder_for_backup_errors(name: str) -> None:
    report = redact_cluster_state(_make_cluster_state_with_secrets()).members[0].backup
    assert "only the user root" in str(getattr(report, name))
