"""Uses the features whose libraries are only loaded on demand. `make test-versions` runs this with
the oldest and the newest versions of those libraries."""

from __future__ import annotations

import json
import ssl
from base64 import b64decode, b64encode
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import pytest

from harness.simulated_hosts import TIMEOUT_SECONDS, SimulatedHost, SimulatedHostFactory
from tests.e2e.up.bad_year import back_up_now


def call_gateway(host: SimulatedHost, path: str, body: dict[str, str], **headers: str) -> Any:
    request = Request(f"https://{host.address}/v3/{path}", json.dumps(body).encode(), headers)
    context = ssl.create_default_context(cafile=host.member_dir.ca_cert_file)
    with urlopen(request, context=context, timeout=TIMEOUT_SECONDS) as response:
        return json.load(response)


def test_cluster_with_tls_login_gateway_and_backup(
    machines: SimulatedHostFactory, tmp_path: Path
) -> None:
    archive = f"file://{tmp_path}/archive"
    first, second, third = hosts = [machines(name) for name in ("n1", "n2", "n3")]
    join_token = first.up("--backup-to", archive)
    third.up("--join", second.up("--join", join_token))
    with second.make_client() as db:
        db.put("key", "value")

    first.run_ctl("user", "add", "alice:password")
    first.run_ctl("user", "grant-role", "alice", "root")
    read = {"key": b64encode(b"key").decode()}
    with pytest.raises(HTTPError, match="400"):
        call_gateway(third, "kv/range", read)
    login = call_gateway(third, "auth/authenticate", {"name": "alice", "password": "password"})
    [found] = call_gateway(third, "kv/range", read, Authorization=login["token"])["kvs"]
    assert b64decode(found["value"]) == b"value"

    back_up_now(first.member_dir)
    for host in hosts:
        host.stop()
    restored = machines("restored")
    restored.up("--restore-from", archive)
    with restored.make_client() as db:
        assert db.get("key", default="").text == "value"
