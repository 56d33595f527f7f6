"""etcdctl prints the same output for three-member Kvorum and etcd clusters."""

from __future__ import annotations

from pathlib import Path

import pytest

from harness.etcdctl_cluster_runner import ClusterEtcdctlComparator, ClusterEtcdctlRunner
from harness.etcdctl_runner import ctl_command
from harness.member_process import MemberFactory
from harness.process_cluster import assert_same_state, get_member_id
from harness.server_binaries import EtcdBinaries
from tests.interop.etcdctl_scenarios import DUPLICATE_MEMBER_PATTERNS, STATUS_NUMBER_PATTERNS

_RETRY_LOG_PATTERNS = (r"(^\{.*\n)*",)
"""Matches the lines that etcdctl logs when it retries. In etcd 3.5 and earlier, learners reject
requests with a status code that causes such retries."""
_HASH_PATTERNS = (r"\b\d{5,10}\b",)


@pytest.fixture(scope="module")
def pair(
    module_members: MemberFactory,
    etcd35: EtcdBinaries,
    kvorum: Path,
    tmp_path_factory: pytest.TempPathFactory,
) -> ClusterEtcdctlComparator:
    sides = []
    for binary in (etcd35.etcd, kvorum):
        directory = tmp_path_factory.mktemp(binary.name)
        side = ClusterEtcdctlRunner(module_members, binary, etcd35.etcdctl, directory)
        side.start("abc")
        sides.append(side)
        side.make_leader("a")
    return ClusterEtcdctlComparator(*sides)


@pytest.fixture
def pair_led_by_a(pair: ClusterEtcdctlComparator) -> ClusterEtcdctlComparator:
    pair.run_on_both(lambda side: side.make_leader("a"))
    return pair


def test_cluster_wide_commands_match_etcd(pair_led_by_a: ClusterEtcdctlComparator) -> None:
    pair_led_by_a.compare_commands(
        ctl_command("@c", "put", "foo", "bar"),
        ctl_command("@b", "get", "foo"),
        ctl_command("member", "list", unordered=True),
        ctl_command("@b", "member", "list", "-w", "table", unordered=True),
        ctl_command("@c", "member", "list", "-w", "fields", unordered=True),
        ctl_command("endpoint", "health", unordered=True),
        ctl_command("@b", "endpoint", "health", "--cluster", unordered=True),
        ctl_command(
            "@b", "endpoint", "status", "--cluster", masks=STATUS_NUMBER_PATTERNS, unordered=True
        ),
        ctl_command(
            "endpoint", "status", "-w", "table", masks=STATUS_NUMBER_PATTERNS, unordered=True
        ),
        ctl_command("@c", "endpoint", "hashkv", "--cluster", masks=_HASH_PATTERNS, unordered=True),
        ctl_command("@a", "defrag", "--cluster", unordered=True),
    )
    for side in pair_led_by_a.runners:
        assert_same_state(side.members.values())


def test_learner_is_added_promoted_updated_and_removed(
    pair_led_by_a: ClusterEtcdctlComparator,
) -> None:
    pair = pair_led_by_a
    pair.run_on_both(lambda side: side.create_member("d"))
    add = ("member", "add", "d", "--learner", "--peer-urls={d_url}")
    pair.compare_with_retry(ctl_command("@b", *add, save="d", unordered=True))
    pair.compare_commands(
        ctl_command("@b", *add, masks=DUPLICATE_MEMBER_PATTERNS),
        ctl_command("@a", "member", "add", "e", "--learner", "--peer-urls=http://127.0.0.1:2"),
        ctl_command("@a", "member", "promote", "{d}"),
        ctl_command("@a", "move-leader", "{d}"),
        ctl_command("@c", "member", "list", "-w", "table", unordered=True),
    )
    pair.run_on_both(lambda side: side.start_added_member("d"))
    pair.compare_commands(
        ctl_command("@d", "get", "foo", "--consistency=s"),
        ctl_command("@d", "get", "foo", masks=_RETRY_LOG_PATTERNS),
        ctl_command("@d", "put", "foo", "x", masks=_RETRY_LOG_PATTERNS),
        ctl_command("@d", "member", "list", masks=_RETRY_LOG_PATTERNS),
        ctl_command("@d", "endpoint", "status", masks=STATUS_NUMBER_PATTERNS),
    )
    pair.compare_with_retry(ctl_command("@b", "member", "promote", "{d}"))  # b is a follower
    pair.compare_commands(
        ctl_command("@b", "member", "promote", "{d}"),
        ctl_command("@a", "member", "promote", "{d}"),
        ctl_command("@d", "put", "d", "votes"),
        ctl_command("@d", "get", "d"),
        ctl_command("@d", "member", "list", "-w", "table", unordered=True),
        ctl_command("@c", "member", "update", "{d}", "--peer-urls={a_url}"),
        ctl_command("@c", "member", "update", "{d}", "--peer-urls={d_url},http://localhost:1"),
        ctl_command("@a", "member", "list", unordered=True),
        ctl_command("@b", "put", "d", "is still there"),
    )
    pair.compare_with_retry(ctl_command("@b", "member", "remove", "{d}"))
    exit_codes = pair.run_on_both(lambda side: side.members["d"].wait_exit())
    assert exit_codes[0] == exit_codes[1]
    pair.compare_commands(
        ctl_command("@b", "member", "remove", "{d}"),
        ctl_command("@b", "member", "update", "{d}", "--peer-urls=http://127.0.0.1:2"),
        ctl_command("@c", "member", "list", unordered=True),
        ctl_command("@a,b,c", "endpoint", "health", unordered=True),
    )


def test_wiped_member_is_removed_and_readded(pair_led_by_a: ClusterEtcdctlComparator) -> None:
    pair = pair_led_by_a
    for number in range(20):
        pair.compare_commands(ctl_command("@a", "put", f"wiped/{number % 7}", str(number)))
    pair.run_on_both(lambda side: side.saved_ids.update(b=f"{get_member_id(side.members['b']):x}"))
    pair.run_on_both(lambda side: side.wipe_member("b"))
    pair.compare_commands(ctl_command("@c", "put", "wiped", "without b"))
    pair.compare_with_retry(ctl_command("@a", "member", "remove", "{b}"))
    pair.run_on_both(lambda side: side.create_member("b"))
    pair.compare_with_retry(
        ctl_command("@c", "member", "add", "b", "--peer-urls={b_url}", save="b", unordered=True)
    )
    pair.run_on_both(lambda side: side.start_added_member("b"))
    pair.run_on_both(lambda side: side.wait_ready())
    pair.compare_commands(
        ctl_command("@b", "get", "wiped", "--prefix"),
        ctl_command("@b", "put", "wiped", "with b"),
        ctl_command("@c", "get", "wiped"),
        ctl_command("@b", "member", "list", "-w", "table", unordered=True),
        ctl_command("@a,b,c", "endpoint", "health", unordered=True),
    )
    for side in pair.runners:
        assert_same_state(side.members.values())
