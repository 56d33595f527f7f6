"""Real members with some keys, and ways to damage and observe them."""

from __future__ import annotations

import json
import os
import re
import subprocess
from functools import partial
from typing import Any

from kvorum.common.errors import Code
from kvorum.common.pb import etcdserverpb as pb
from kvorum.member.server.repair.manifest import Manifest
from tests.harness.cluster import call, retry, start_cluster
from tests.harness.forked import run_tool
from tests.harness.member import OURS, Member
from tests.harness.rpc import (
    COMPACT,
    HASH_KV,
    PUT,
    RANGE,
    Client,
    RpcFailed,
)
from tests.harness.wait import wait_for

MANY = 60
PAGE = 4096


def key(number: int) -> bytes:
    return b"k%03d" % number


def value(number: int) -> bytes:
    return b"value-%03d-" % number * 20


def fill(client: Client) -> None:
    for number in range(MANY):
        client.call(PUT, key=key(number), value=value(number))


def filled_cluster(members: list[Member], *flags: str) -> list[Member]:
    start_cluster(members, *flags)
    with Client(members[0].endpoint) as client:
        fill(client)
    for member in members[1:]:
        retry(member, RANGE, "UNAVAILABLE", key=key(0))  # linearizable, so that all is applied
    return members


def write_index(member: Member) -> None:
    """Commit the database and write the index, so that a start reads none of the records."""
    call(member, COMPACT, revision=2, physical=True)


def flip(member: Member, what: bytes) -> int:
    """Flip a bit in every copy of some bytes in a member's database. Return their number."""
    with member.database().open("r+b") as file:
        found = [
            match.start() + len(what) // 2 for match in re.finditer(re.escape(what), file.read())
        ]
        for at in found:
            os.pwrite(file.fileno(), bytes([what[len(what) // 2] ^ 1]), at)
    return len(found)


def pages_with(member: Member, text: bytes) -> dict[int, bytes]:
    data = member.database().read_bytes()
    pages = {at: data[at : at + PAGE] for at in range(0, len(data), PAGE)}
    return {at: page for at, page in pages.items() if text in page}


def overwrite(member: Member, at: int, data: bytes) -> None:
    with member.database().open("r+b") as file:
        os.pwrite(file.fileno(), data, at)


def single_member_with_lost_record(member: Member, number: int) -> Member:
    """Start a member with a damaged record for which there is no source."""
    filled_cluster([member])
    write_index(member)
    member.stop()
    Manifest(member.data_dir / "member").update(log_is_complete=False)
    assert flip(member, value(number))
    return member.start()


def if_value(number: int, then: bytes) -> dict[str, Any]:
    """Return the fields of a transaction that replaces the original value of a key."""
    return {
        "compare": [pb.Compare(key=key(number), target="VALUE", value=value(number))],
        "success": [pb.RequestOp(request_put=pb.PutRequest(key=key(number), value=then))],
    }


def agree(members: list[Member], count: int = MANY) -> None:
    """Check that all members have the same data, with ``count`` keys that start with ``k``."""
    hashes = [
        wait_for(partial(_content, member, count), f"a response from {member.name}")
        for member in members
    ]
    assert len(set(hashes)) == 1


def _content(member: Member, count: int) -> int | None:
    """Return the hash of a member's keys, or None while it restarts to replace a file."""
    try:
        assert len(call(member, RANGE, key=b"k", range_end=b"l").kvs) == count
        return int(call(member, HASH_KV).hash)
    except RpcFailed as error:
        if error.reply.code != Code.UNAVAILABLE.name:
            raise
        return None


def findings(members: list[Member]) -> list[tuple[str, str]]:
    """Return the rule and the member of each problem that doctor reports."""
    endpoints = ",".join(member.endpoint for member in members)
    done = run_tool(["kvorumctl", f"--endpoints={endpoints}", "doctor", "-w", "json"], {})
    return [
        (one["rule"], one.get("member", "")) for one in json.loads(done.out).get("findings", ())
    ]


def refusal(member: Member) -> str:
    """Wait until a member exits, and return its explanation."""
    assert member.wait_exit(timeout=60) == 1
    return str(member.log_entries()[-1]["error"])


def run_advice(explanation: str) -> str:
    """Run the first command in a member's explanation, and return its output."""
    command = re.findall("`([^`]+)`", explanation)[0]
    environment = os.environ | {"PATH": f"{OURS.parent}{os.pathsep}{os.defpath}"}
    return subprocess.check_output(command, shell=True, env=environment, text=True)
