"""etcd must be able to change every database that Kvorum writes for it, not only to read it.

bbolt relies on the shape of a tree when it merges pages, so etcd deletes users, revokes leases and
compacts. The last page of each level is the one that may be too small.
"""

from __future__ import annotations

import random
import struct
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.auth_enabled_member import auth_rpc
from harness.grpc_client import (
    COMPACT,
    DELETE_RANGE,
    LEASE_LEASES,
    LEASE_REVOKE,
    RANGE,
    GrpcClient,
)
from harness.member_process import MemberFactory, MemberProcess
from harness.server_binaries import EtcdBinaries
from kvorum._common.types import KeyValuePair
from kvorum._member.snap.bolt_tree_builder import BoltTreeBuilder, BranchPageBuilder, PageAllocator
from kvorum._member.snap.bolt_writer import PAGE_SIZE, write_bolt_file
from kvorum._wire.pb import authpb, leasepb, mvccpb
from tests.integration.cli.utl_runners import EtcdutlRunner

pytestmark = [pytest.mark.slow, pytest.mark.etcd]

Content = dict[bytes, list[KeyValuePair]]
ALL_KEYS = {"key": b"\0", "range_end": b"\0"}
# bbolt merges pages only when it commits.
ETCD_FLAGS = ["--backend-batch-limit=1", "--unsafe-no-fsync"]
BUCKETS = b"alarm auth authRoles cluster members members_removed meta".split()


class BranchCounter(PageAllocator):
    branches = 0

    def add_branch(self, branch: BranchPageBuilder) -> int:
        self.branches += 1
        return super().add_branch(branch)


def cut_items(items: list[KeyValuePair], ending: str, rng: random.Random) -> list[KeyValuePair]:
    """Return the first items, so that the last one starts a new "leaf", or the last leaf starts a
    new "branch" on as many levels as possible."""
    pages = BranchCounter(PAGE_SIZE)
    tree, leaf_starts, branch_ends = BoltTreeBuilder(pages), [], []
    for index, item in enumerate(items):
        next_page, branches = pages.next_page, pages.branches
        tree.add_items([item])
        if pages.next_page > next_page:
            leaf_starts.append(index)
            branch_ends.append((pages.branches - branches, rng.random(), index))
    counts = {
        "anywhere": rng.randrange(2, len(items)),
        "leaf": rng.choice(leaf_starts) + 1,
        "branch": max(branch_ends)[2],
    }
    return items[: counts[ending]]


def generate_leases(rng: random.Random) -> Iterator[KeyValuePair]:
    for lease in sorted(rng.sample(range(1, 1 << 62), 16_000)):
        yield struct.pack(">q", lease), leasepb.Lease(ID=lease, TTL=5000).SerializeToString()


def generate_users(rng: random.Random) -> Iterator[KeyValuePair]:
    longest = rng.choice([300, 2000, 32_768])
    for number in range(rng.randrange(200, 400)):
        name = (b"%03d" % number).ljust(rng.randint(longest // 2, longest), b"u")
        yield name, authpb.User(name=name).SerializeToString()


def generate_changes(rng: random.Random, leases: list[int]) -> Iterator[KeyValuePair]:
    """Each key is written twice in a row, so that a compaction leaves a part of each page."""
    largest = rng.choice([500, 2000, 20_000])
    for revision in range(2, 3_000_000 // largest + 300):
        change = mvccpb.KeyValue(
            key=b"%05d" % (revision // 2),
            value=bytes(rng.randrange(largest)),
            create_revision=revision - revision % 2,
            mod_revision=revision,
            version=1 + revision % 2,
            lease=rng.choice([0, rng.choice(leases[-20:])]),
        )
        yield struct.pack(">qcq", revision, b"_", 0), change.SerializeToString()


def generate_content(rng: random.Random, ending: str) -> Content:
    leases = cut_items(list(generate_leases(rng)), ending, rng)
    ids = [leasepb.Lease.FromString(value).ID for _, value in leases]
    return {
        **{name: [] for name in BUCKETS},
        b"lease": leases,
        b"authUsers": cut_items(list(generate_users(rng)), ending, rng),
        b"key": cut_items(list(generate_changes(rng, ids)), ending, rng),
    }


def run_tool(binary: Path, member: MemberProcess, *arguments: object) -> None:
    result = EtcdutlRunner(binary, member.directory)(*map(str, arguments))
    assert result.code == 0, result


def restore(tool: Path, file: Path, member: MemberProcess, *flags: str) -> None:
    run_tool(
        *(tool, member, "snapshot", "restore", file, "--skip-hash-check", *flags),
        f"--data-dir={member.data_dir}",
        f"--name={member.name}",
        f"--initial-cluster={member.name}={member.peer_url}",
        f"--initial-advertise-peer-urls={member.peer_url}",
    )


def pick_victims(items: list[KeyValuePair], rng: random.Random) -> list[bytes]:
    """Return keys to delete: the last ones, which empties their pages step by step, then others."""
    keys = [key for key, _ in items]
    return keys[:-121:-1] + rng.sample(keys[:-120], len(keys[:-120]))[:50]


def delete_and_compare(client: GrpcClient, content: Content, rng: random.Random) -> None:
    changes = [mvccpb.KeyValue.FromString(value) for _, value in content[b"key"]]
    client.call(COMPACT, revision=changes[-1].mod_revision, physical=True)
    users, leases = pick_victims(content[b"authUsers"], rng), pick_victims(content[b"lease"], rng)
    for name in users:
        client.call(auth_rpc("UserDelete"), name=name.decode())
    revoked = [int.from_bytes(lease) for lease in leases]
    for lease in revoked:
        client.call(LEASE_REVOKE, ID=lease)

    assert len(client.call(auth_rpc("UserList")).users) == len(content[b"authUsers"]) - len(users)
    assert len(client.call(LEASE_LEASES).leases) == len(content[b"lease"]) - len(leases)
    newest = {change.key: change for change in changes}.values()
    assert list(client.call(RANGE, **ALL_KEYS).kvs) == [
        change for change in newest if change.lease not in revoked
    ]
    revision = client.call(DELETE_RANGE, **ALL_KEYS).header.revision
    client.call(COMPACT, revision=revision, physical=True)


@pytest.mark.interpreted_only
@pytest.mark.parametrize("command", ["snapshot save", "migrate", "restore"])
@pytest.mark.parametrize("ending", ["anywhere", "leaf", "branch"])
def test_etcd_deletes_revokes_and_compacts(
    members: MemberFactory,
    kvorum: Path,
    request: pytest.FixtureRequest,
    seed: int,
    ending: str,
    command: str,
) -> None:
    rng = random.Random(f"{seed} {ending} {command}")
    # A member raises the storage version, which etcd 3.5 does not know.
    etcd: EtcdBinaries = request.getfixturevalue("etcd35" if command == "restore" else "etcd37")
    member, kvorumutl = members(kvorum), kvorum.with_name("kvorumutl")
    content, file = generate_content(rng, ending), member.directory / "generated"
    write_bolt_file(file, {name: [items] for name, items in content.items()})
    restore(kvorumutl, file, member, *["--to-etcd"] * (command == "restore"))
    if command == "migrate":
        member.start().stop()
        run_tool(kvorumutl, member, "migrate", "--to-etcd", f"--data-dir={member.data_dir}")
    elif command == "snapshot save":
        member.start()
        file = member.directory / "saved"
        run_tool(etcd.etcdctl, member, f"--endpoints={member.endpoint}", "snapshot", "save", file)
        member.stop()
        member = members(kvorum, name="restored")
        restore(etcd.etcdutl, file, member)

    member.binary, member.flags = etcd.etcd, ETCD_FLAGS
    with GrpcClient(member.start().endpoint) as client:
        delete_and_compare(client, content, rng)
    member.stop()
    # This includes bbolt's own check of the file.
    run_tool(etcd.etcdutl, member, "snapshot", "status", member.snap_dir() / "db")
