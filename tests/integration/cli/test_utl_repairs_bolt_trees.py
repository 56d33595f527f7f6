"""Backups of earlier releases may have a branch page with one child, on which etcd panics."""

from __future__ import annotations

import struct
from pathlib import Path

import pytest

from kvorum._member.snap.bolt_tree_builder import (
    BoltTreeBuilder,
    BranchPageBuilder,
    PageEncoder,
    add_root_bucket,
    encode_meta_pages,
)
from kvorum._member.snap.bolt_writer import PAGE_SIZE
from kvorum._wire.bolt.layout import BUCKET_HEADER
from kvorum._wire.pb import mvccpb
from tests.integration.cli.utl_runners import KvorumutlRunner
from tests.unit.member.snap.reference_bolt_parser import parse_bolt_file

REVISION = struct.pack(">qcq", 2, b"_", 0)
RECORD = mvccpb.KeyValue(key=b"k", create_revision=2, mod_revision=2, version=1).SerializeToString()


def write_branch_with_one_child(path: Path) -> None:
    pages, branch = PageEncoder(PAGE_SIZE), BranchPageBuilder()
    tree = BoltTreeBuilder(pages)
    tree.add_items([(REVISION, RECORD)])
    branch.add_child(REVISION, tree.finish())
    add_root_bucket(pages, {b"key": BUCKET_HEADER.pack(pages.add_branch(branch), 0)})
    path.parent.mkdir(parents=True)
    metas = encode_meta_pages(PAGE_SIZE, pages.root, pages.next_page)
    path.write_bytes(metas + pages.drain_buffer())


@pytest.mark.parametrize(
    "command",
    [
        "defrag --data-dir=old",
        "snapshot restore old/member/snap/db --skip-hash-check --to-etcd --data-dir=new",
    ],
)
def test_command_writes_a_new_tree(
    tmp_path: Path, capfd: pytest.CaptureFixture[str], command: str
) -> None:
    write_branch_with_one_child(tmp_path / "old/member/snap/db")
    with pytest.raises(AssertionError, match="only child"):
        parse_bolt_file(tmp_path / "old/member/snap/db")
    assert KvorumutlRunner(tmp_path, capfd)(*command.split()).code == 0
    database = tmp_path / command.rpartition("=")[2] / "member/snap/db"
    assert parse_bolt_file(database)[b"key"] == {REVISION: RECORD}
