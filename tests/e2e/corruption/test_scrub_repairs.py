"""Follows each finding of the scrub's worker from the damage to the repair.

The files are damaged while the member runs, and no client reads them before the repair. Otherwise,
the checks at the start or a read would find the damage first, and hide a broken scrub.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from pathlib import Path
from textwrap import indent

import pytest

from harness.grpc_client import COMPACT, PUT, RANGE
from harness.member_process import MemberFactory, MemberProcess
from harness.polling import wait_for
from harness.process_cluster import call_member, call_with_retry, pause_members
from kvorum._member.backend import INDEX_FILE_NAME, lmdb_pages
from tests.e2e.corruption.corruption_helpers import (
    PAGE_BYTES,
    assert_same_data,
    find_record_pages,
    flip_bit_in_database,
    flip_index_bit,
    get_doctor_findings,
    hide_record,
    make_key,
    make_value,
    overwrite_database_bytes,
    read_live_index_row,
    replace_bytes_in_file,
    revert_lease_row,
    start_populated_cluster,
    write_and_flush,
)

REPLACED = "replaced the damaged database"
WAIT_UNTIL_HOOK_IS_DELETED = """
parent = os.getppid()
while os.path.exists(__file__) and os.getppid() == parent:
    time.sleep(0.05)
"""


def install_scrub_hook(member: MemberProcess, directory: Path, code: str) -> Path:
    """Make a member scrub all the time. Each worker first runs ``code``, until the returned file is
    deleted."""
    hook = directory / "sitecustomize.py"
    hook.write_text(
        "import os, sys, time\n"
        f"if sys.orig_argv[-1].endswith('scrub_subprocess'):\n{indent(code, '    ')}"
    )
    member.env = {"PYTHONPATH": str(directory), "ETCD_SELF_CHECK_INTERVAL": "200ms"}
    return hook


def revert_index_row(member: MemberProcess) -> None:
    index = member.database_path().with_name(INDEX_FILE_NAME)
    write_and_flush(member, b"overwritten")
    with pause_members(member):
        older = read_live_index_row(index, make_key(7))
    write_and_flush(member)
    with pause_members(member):
        assert replace_bytes_in_file(index, read_live_index_row(index, make_key(7)), older)


def flip_record_bit(member: MemberProcess) -> None:
    assert flip_bit_in_database(member, make_value(30))


def zero_page(member: MemberProcess, position: int) -> None:
    """Write records that fill several pages, and zero the page with one of them."""
    values = [random.Random(number).randbytes(1000) for number in range(12)]
    for number, value in enumerate(values):
        revision = call_with_retry(member, PUT, key=b"%d" % number, value=value).header.revision
    call_member(member, COMPACT, revision=revision, physical=True)
    for offset in find_record_pages(member, values[position]):
        overwrite_database_bytes(member, offset, bytes(PAGE_BYTES))


def zero_middle_page(member: MemberProcess) -> None:
    zero_page(member, 5)  # LMDB crashes when it steps onto this page


def zero_last_page(member: MemberProcess) -> None:
    zero_page(member, -1)  # LMDB returns an error when it searches for this page


def revert_free_list(member: MemberProcess) -> None:
    def find_page_content() -> int:
        with lmdb_pages.open_pages(member.database_path()) as file:
            return file.free_list.root * PAGE_BYTES + 8  # after the page's number

    with pause_members(member):
        older = member.database_path().read_bytes()[find_page_content() :][: PAGE_BYTES - 8]
    write_and_flush(member, random.Random(0).randbytes(100 * PAGE_BYTES))
    write_and_flush(member)
    with pause_members(member):
        overwrite_database_bytes(member, find_page_content(), older)


DAMAGES = {
    revert_index_row: ("checking what the scrub has found", REPLACED),
    flip_index_bit: ("checking what the scrub has found", "starting again to replace"),
    flip_record_bit: ("replaced damaged records",),
    hide_record: ("checking what the scrub has found", REPLACED),
    revert_lease_row: ("the table lease has missing or outdated rows", REPLACED),
    zero_last_page: ("checking what the scrub has found", REPLACED),
    zero_middle_page: ("a page that cannot be read", REPLACED),
    revert_free_list: ("list of free pages is outdated", REPLACED),
}
"""What the member must log after each kind of damage."""


@pytest.mark.parametrize("damage", DAMAGES)
def test_scrub_finding_is_repaired(
    members: MemberFactory, kvorum: Path, tmp_path: Path, damage: Callable[[MemberProcess], None]
) -> None:
    cluster = [members(kvorum, name=f"m{number}") for number in range(3)]
    victim = cluster[2]
    # A scrub that was already past its worker would find the damage while it computes the hash.
    hook = install_scrub_hook(victim, tmp_path, WAIT_UNTIL_HOOK_IS_DELETED)
    start_populated_cluster(cluster)
    # Raising the cluster version later would be a commit, which meets the damage before the scrub.
    wait_for(lambda: b'"etcdcluster":"3.7' in victim.http_get("/version")[1], "the cluster version")
    write_and_flush(victim)
    damage(victim)
    hook.unlink()
    wait_for(lambda: all(text in victim.log_text() for text in DAMAGES[damage]), "the repair")
    assert_same_data(cluster)
    for number in (7, 30):
        [kv] = call_with_retry(victim, RANGE, key=make_key(number)).kvs
        assert kv.value == make_value(number)


def test_doctor_reports_scrubs_that_keep_failing(
    members: MemberFactory, kvorum: Path, tmp_path: Path
) -> None:
    member = members(kvorum)
    hook = install_scrub_hook(member, tmp_path, "os.write(2, b'an injected failure'); os._exit(1)")
    member.start()
    finding = "scrub-failing", member.name
    wait_for(lambda: finding in get_doctor_findings([member]), "the finding")
    assert "an injected failure" in member.log_text()
    hook.unlink()
    wait_for(lambda: finding not in get_doctor_findings([member]), "the end of the finding")
