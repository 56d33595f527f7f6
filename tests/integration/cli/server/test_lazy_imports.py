"""Tests that a member imports rarely used modules only on demand. This matters because imports
account for most of the startup time."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import grpc
import pytest

from kvorum._wire.pb import etcdserverpb as pb

MEMBER_SCRIPT = """
import asyncio
import sys

from kvorum._member.config import make_config
from kvorum._hosting.assembly.member import Member

ANY = "http://127.0.0.1:0"


async def main():
    config = make_config(data_dir=sys.argv[1], listen_client_urls=ANY, listen_peer_urls=ANY)
    async with Member(config) as member:
        print(member.client_url, flush=True)
        await asyncio.to_thread(sys.stdin.readline)
        print(*sys.modules)


asyncio.run(main())
"""

LAZY_MODULES = (
    "bcrypt",
    "cryptography",
    "dns",
    "encodings.idna",
    "html",
    "http",
    "jwt",
    "kvorum._member.api.gateway.gateway",
    "kvorum._member.api.http.pprof_handlers",
    "kvorum._member.api.profiles",
    "kvorum._member.api.rpc.auth",
    "kvorum._member.api.rpc.cluster",
    "kvorum._member.api.rpc.election",
    "kvorum._member.api.rpc.insight",
    "kvorum._member.api.rpc.lock",
    "kvorum._member.api.rpc.maintenance",
    "kvorum._member.api.rpc.lock_queue",
    "kvorum._member.api.rpc.snapshot",
    "kvorum._member.api.rpc.tracing",
    "kvorum._operations.sidecar.backup",
    "kvorum._member.auth.jwt",
    "kvorum.client",
    "kvorum._operations.sidecar.insight",
    "kvorum._member.membership.v2store",
    "kvorum._wire.net.tls.acceptor",
    "kvorum._member.server.snapshots.db_stream",
    "kvorum._operations.sidecar",
    "kvorum._wire.bolt.layout",
    "kvorum._member.snap.bolt_tree_builder",
    "obstore",
    "opentelemetry",
    "yaml",
)


@pytest.mark.realtime
def test_puts_and_gets_import_no_rarely_used_modules(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("COVERAGE_PROCESS_CONFIG", raising=False)  # coverage imports some of them
    command = [sys.executable, "-c", MEMBER_SCRIPT, str(tmp_path / "data")]
    with subprocess.Popen(command, stdin=-1, stdout=-1, text=True) as member:
        assert member.stdin is not None
        assert member.stdout is not None
        address = member.stdout.readline().strip().removeprefix("http://")
        with grpc.insecure_channel(address) as channel:
            put = channel.unary_unary("/etcdserverpb.KV/Put")
            put(pb.PutRequest(key=b"a").SerializeToString())
            get = channel.unary_unary("/etcdserverpb.KV/Range")
            assert b"a" in get(pb.RangeRequest(key=b"a").SerializeToString())
        member.stdin.write("\n")
        member.stdin.flush()
        loaded = set(member.stdout.readline().split())
    assert "kvorum._member.api.rpc.kv" in loaded
    assert loaded.isdisjoint(LAZY_MODULES), loaded & set(LAZY_MODULES)
