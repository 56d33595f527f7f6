"""Who may see which field: each has an audience, and planted secrets stay hidden."""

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

from kvorum.common.pb import authpb
from kvorum.common.pb import insightpb as pb
from kvorum.member.api.methods import METHODS
from kvorum.sidecar.insight.audience import FIELDS
from kvorum.sidecar.insight.diagnose import shown
from kvorum.sidecar.insight.rules.diagnosis import diagnose
from tests.harness.embedded import Client, story
from tests.harness.observing import insight_of
from tests.harness.rpc import LEASE_GRANT, Rpc
from tests.harness.users import Site, checking_users
from tests.integration.sidecar.insight.insight_kit import QUESTIONS, SERVICE
from tests.integration.sidecar.insight.scenes import DAY, GIB, NOW, member, scene

ARCHIVE = "s3://hidden-bucket/of-backups"
CERTIFICATE = "/etc/hidden-folder/tls.crt"
FAILURE = "hidden-host refused"
USER = "hidden-user"
KEY = "hidden-key"
ROOTS = (ARCHIVE, "hidden-folder", "hidden-name", "hidden-host", USER)
"""What only root may see, wherever it is asked for."""


def _answers() -> Iterator[Any]:
    """The descriptors of all messages that are in an answer."""
    waiting = [rpc.response.DESCRIPTOR for rpc in METHODS.values() if rpc.service == SERVICE]
    seen = set()
    while waiting:
        one = waiting.pop()
        if one.full_name not in seen:
            seen.add(one.full_name)
            yield one
            waiting += [field.message_type for field in one.fields if field.message_type]


def test_each_field_has_one_audience() -> None:
    """If this fails, decide who may see the new field, and say so in `audience.FIELDS`."""
    listed = {name: sorted(" ".join(seen).split()) for name, seen in FIELDS.items()}
    assert listed == {one.full_name: sorted(f.name for f in one.fields) for one in _answers()}


class _Backups:
    """Backups that fail, to an archive that nobody else may know."""

    def report(self, status: object) -> pb.BackupReport:
        return pb.BackupReport(
            member=1, name="m", archive=ARCHIVE, taking=True, errors=[FAILURE], damage=FAILURE
        )

    def want(self, wish: int) -> None:
        pass

    async def contents(self) -> list[pb.BackupTimeline]:
        return [pb.BackupTimeline(name="hidden-name")]


class _Disk:
    space = None
    certificates = (
        pb.Certificate(use="server", file=CERTIFICATE, name="hidden-name", ends=NOW // 10),
    )

    lacks_certificates = False

    def begin(self) -> None:
        pass

    async def look(self) -> None:
        pass


async def _plant(site: Site) -> None:
    insight: Any = await insight_of(site.member)
    insight.backups, insight.disk = _Backups(), _Disk()
    await site.add_user(USER, (authpb.Permission.READWRITE, b"\0", b"\0"))
    await site.add_user("reader", (authpb.Permission.READ, KEY.encode(), b""))
    writer = await site.client(USER)
    lease = (await writer.call(LEASE_GRANT, TTL=600)).ID
    await writer.put(KEY.encode(), b"v", lease=lease)
    await writer.put(b"%s/%x" % (KEY.encode(), lease), lease=lease)
    for number in range(12):
        await writer.put(b"%s/%d" % (KEY.encode(), number))


async def _told(client: Client, rpc: Any) -> str:
    """All that a client hears when it calls a method in several ways."""
    heard = ""
    for fields in ({}, {"key": KEY.encode()}, {"prefix": KEY.encode()}, {"local": True}):
        known = {name: one for name, one in fields.items() if name in _fields(rpc.request)}
        if known or not fields:
            request = rpc.request(**known, **_extra(rpc))
            try:
                answer: Message = await client.call(
                    Rpc(rpc.path, rpc.request, rpc.response),
                    **{field.name: value for field, value in request.ListFields()},
                )
            except Exception as error:  # a refusal, which may tell something, too
                heard += str(error)
            else:
                heard += str(answer)
    return heard


def _fields(request: type[Message]) -> set[str]:
    return {field.name for field in request.DESCRIPTOR.fields}


def _extra(rpc: Any) -> dict[str, Any]:
    """What a method has to be asked to tell more."""
    return {"Writers": {"revisions": range(1, 20)}, "Backups": {"contents": True}}.get(rpc.name, {})


@story
async def test_planted_secrets_stay_hidden(tmp_path: Path) -> None:
    async with checking_users(tmp_path) as site:
        await _plant(site)
        clients = {name: await site.client(name) for name in ("roleless", "reader")}
        told = {
            name: {rpc.name: await _told(client, rpc) for rpc in QUESTIONS}
            for name, client in {**clients, "root": site.root}.items()
        }
        everything = "".join(told["root"].values())
        for secret in (*ROOTS, KEY):
            assert secret in everything, f"{secret} was not planted"
        for name in clients:
            for method, text in told[name].items():
                found = [secret for secret in ROOTS if secret in text]
                assert not found, f"{method} tells {name} {found}: {text}"
        assert KEY not in "".join(told["roleless"].values())
        knows_key = {method for method, text in told["reader"].items() if KEY in text}
        assert knows_key == {"Versions"}


@story
async def test_json_hides_the_same(tmp_path: Path) -> None:
    async with checking_users(tmp_path) as site:
        await _plant(site)
        token = await site.token("reader")
        port = site.member.server.config.listen_client_urls[0].port
        key = "aGlkZGVuLWtleQ=="
        assert b64decode(key).decode() == KEY
        heard = ""
        for rpc in QUESTIONS:
            body = {"key": key} if "key" in _fields(rpc.request) else {}
            heard += await asyncio.to_thread(_post, port, rpc.gateway[0], body, token)
        assert '"versions"' in heard
        assert not [secret for secret in ROOTS if secret in heard]


def _post(port: int, path: str, body: object, token: str) -> str:
    request = urllib.request.Request(
        f"http://127.0.0.1:{port}{path}", json.dumps(body).encode(), {"Authorization": token}
    )
    try:
        with urllib.request.urlopen(request) as answer:
            return str(answer.read().decode())
    except urllib.error.HTTPError as error:
        return error.read().decode()


def _secretive() -> Any:
    """A cluster in which everything goes wrong that a finding tells with names."""
    certificate = pb.Certificate(use="server", file=CERTIFICATE, name="hidden-name", ends=NOW + 1)
    backup = pb.BackupReport(
        archive=ARCHIVE, newest=NOW - DAY, errors=[FAILURE], damage=FAILURE, taking=True
    )
    ill = member("n1", db_size=7 * GIB, certificates=[certificate], backup=backup, cpu=1.0)
    size = pb.PrefixSize(prefix=KEY.encode(), growth=1e9)
    load = pb.Load(user=USER, address="10.9.9.9", prefix=KEY.encode(), calls=1e5, bytes=1e9)
    return scene(
        ill,
        member("n2"),
        space=pb.SpaceResponse(full_in=3600, growth=1e9, prefixes=[size]),
        traffic=pb.TrafficResponse(senders=[load], all=load),
        usual=pb.TrafficResponse(),
    )


def test_findings_tell_ordinary_users_no_secrets() -> None:
    secrets = (ARCHIVE, *ROOTS[1:], KEY, "10.9.9.9")
    whole, public = diagnose(_secretive()), diagnose(shown(_secretive()))
    assert {secret for secret in secrets if secret in str(whole)} == set(secrets)
    assert not [secret for secret in secrets if secret in str(public)]
    # They still learn what is wrong.
    rules = {one.rule for one in whole.findings} - {"flood"}
    assert {one.rule for one in public.findings} == rules
    assert {"certificate", "backup-bad", "backup-late", "nearly-full"} <= rules


@pytest.mark.parametrize("name", ["errors", "damage"])
def test_others_learn_that_there_is_a_reason(name: str) -> None:
    report = shown(_secretive()).members[0].backup
    assert "only the user root" in str(getattr(report, name))
