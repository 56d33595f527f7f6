"""Run each command with etcdctl and kvorumctl on identical servers, and compare the output and exit
codes."""

from __future__ import annotations

import re
import shlex
import subprocess
from collections.abc import Iterable, Iterator

import pytest

from harness.member_process import MemberFactory, MemberProcess
from harness.polling import wait_for
from harness.server_binaries import EtcdBinaries
from tests.integration.cli.ctl.etcdctl_comparison import (
    OUTPUT_FORMATS,
    CommandResult,
    CtlComparisonServerPair,
    run_kvorumctl,
)

CommandCase = str | tuple[str, str]
"""A command line, optionally with standard input. ``-w *`` expands to every output format."""


@pytest.fixture(scope="module")
def etcd_pair(etcd37: EtcdBinaries, module_members: MemberFactory) -> CtlComparisonServerPair:
    return CtlComparisonServerPair(etcd37, module_members)


def assert_same_output(
    etcd_pair: CtlComparisonServerPair, cases: Iterable[CommandCase], **environ: str
) -> None:
    """Run the cases in order, and report all differences together."""
    differences = [
        difference
        for line, stdin in _expand_formats(cases)
        if (difference := etcd_pair.diff_output(shlex.split(line), stdin.encode(), **environ))
    ]
    assert not differences, "\n\n".join(differences)


def _expand_formats(cases: Iterable[CommandCase]) -> Iterator[tuple[str, str]]:
    for case in cases:
        line, stdin = (case, "") if isinstance(case, str) else case
        if "-w *" not in line:
            yield line, stdin
            continue
        for name in OUTPUT_FORMATS:
            yield line.replace("-w *", f"-w {name}"), stdin


def expand_mutating_command(line: str, stdin: str = "") -> Iterator[CommandCase]:
    """Return a test case for each output format that a mutating command supports.

    The ``table`` format is skipped, because with that format etcdctl applies the change and then
    fails.
    """
    return ((f"{line} -w {name}", stdin) for name in OUTPUT_FORMATS if name != "table")


def test_get_matches_etcdctl(etcd_pair: CtlComparisonServerPair) -> None:
    assert_same_output(
        etcd_pair,
        [
            *expand_mutating_command("put a 'x y'"),
            "put a/b 2",
            "put a/c 1",
            r"put q '\"<&>ä'",
            "get a -w *",
            "get a --prefix -w *",
            "get q -w *",
            "get missing -w *",
            "get q --hex -w *",
            "get a --prefix --keys-only",
            "get a --prefix --keys-only -w json",
            "get a --prefix --print-value-only",
            "get a --prefix --print-value-only --keys-only",
            "get a --print-value-only -w json",
            "get a --prefix --count-only -w fields",
            "get a --count-only",
            "get a --count-only -w json",
            "get a --count-only --keys-only",
            "get a --prefix --limit 1 -w json",
            "get a --prefix --order descend",
            "get a --prefix --sort-by value --order ASCEND",
            "get a --prefix --sort-by VERSION",
            "get a --prefix --sort-by MODIFY --order DESCEND",
            "get a --prefix --sort-by create",
            "get a --prefix --sort-by key",
            "get a --order x",
            "get a --sort-by x",
            "get a --from-key",
            "get a a/c",
            "get a a/c x",
            "get '' --prefix",
            "get '' --from-key --limit 2 -w fields",
            "get ''",
            "get",
            "get a --prefix --from-key",
            "get a b --prefix",
            "get a --rev 2",
            "get a --rev -1",
            "get a --rev 9999",
            "get a --consistency s",
            "get a --consistency x",
            "get '' --prefix --min-mod-rev 3 --max-mod-rev 6",
            "get '' --prefix --min-create-rev 3 --max-create-rev 6 -w json",
            "get '' --prefix --stream",
            "get a --stream -w *",
            "get a --stream --rev 9999",
            "get a --stream --order descend",
            "get a --limit x",
            "get a --nonsense",
            "get a -w nonsense",
            "get a -w",
            "ge a",
        ],
    )


def test_put_and_delete_match_etcdctl(etcd_pair: CtlComparisonServerPair) -> None:
    assert_same_output(
        etcd_pair,
        [
            *expand_mutating_command("put k v --prev-kv"),
            "put k v --prev-kv --hex",
            "put k2 v --prev-kv -w fields",
            ("put k", "from standard input"),
            "get k",
            "put k",
            "put",
            "put '' v",
            "put k v extra",
            "put k --ignore-value",
            "put k --ignore-value --prev-kv",
            "put k v --ignore-value",
            "put missing --ignore-value",
            "put k v --ignore-lease",
            "put k v --ignore-lease --lease 12",
            "put k v --lease zz",
            "put k v --lease 12",
            "put k v --lease=0",
            *expand_mutating_command("del missing"),
            "put k3 v",
            "del k --prev-kv",
            "del k2 --prev-kv -w json",
            "del k3 --prev-kv -w fields",
            "put k v",
            "del k --prefix --prev-kv --hex",
            "put k1 v",
            "put k2 v",
            "del k1 k3 --range",
            "del zz --from-key",
            "del",
            "del ''",
            "del a b c",
            "del a b --prefix",
            "del a --prefix --from-key",
            "compaction",
            "compaction x",
            "compaction 3",
            "compaction 3",
            "compaction 4 --physical",
            "compaction 9999",
            "compaction 1 2",
            "get a --rev 2",
        ],
    )


def test_range_delete_prints_warning(etcd_pair: CtlComparisonServerPair) -> None:
    expected, actual = etcd_pair.run_both(["del", "r1", "r3"])
    assert actual == expected
    assert "Warning: Keys between" in actual.error


def test_txn_matches_etcdctl(etcd_pair: CtlComparisonServerPair) -> None:
    condition = 'mod("t") > "0"\n'
    operations = '\nput t2 "some val"\nget t\ndel missing --prev-kv\n\nput x y\n\n'
    assert_same_output(
        etcd_pair,
        [
            "put t v1",
            *expand_mutating_command("txn", condition + operations),
            *expand_mutating_command("txn", 'value("t") = "zz"\n' + operations),
            ("txn", '\nput "a b" "c\\\\nd"\nget "a b"\nput \'a c\' \'"\'\n\n\n'),
            ("txn", "\nget t --prefix --keys-only\nget t --count-only\nget t\n\n\n"),
            ("txn", '\nput t "x\\x41\\u00e4\\t\\101"\nget t2\n\n\n'),
            "get t",
            ("txn", "\nput t v1 --prev-kv\n\n\n"),
            ("txn", "\ndel t --prefix --prev-kv\n\n\n"),
            "put t v1",
            ("txn --hex", "\nget t\n\n\n"),
            ("txn", 'value("t") = "v1"\nval("t") != "a"\nvalue("t") < "z"\nval("t") > "a"\n\n\n\n'),
            ("txn", 'c("t") > "0"\ncreate("t") != "0"\nm("t") > "0"\nver("t") = "1"\n\n\n\n'),
            ("txn", '  version("t")   =   "1"  \n\n  get   t \n\n\n'),
            ("txn", "value(`t`) = `v1`\r\n\r\nget t\r\n\r\n\r\n"),
            ("txn -i", condition + "\n\n\n"),
            ("txn", ""),
            ("txn", "xx\n"),
            ("txn", 'mod("t") >\n\n'),
            ("txn", 'mod("t") > "a"\n\n\n\n'),
            ("txn", 'mod("t") > "0x1"\n\n\n\n'),
            ("txn", 'mod("t") > "9999999999999999999"\n\n\n\n'),
            ("txn", "mod(t) > 0\n\n\n\n"),
            ("txn", 'foo("t") > "0"\n\n\n\n'),
            ("txn", "\nbad\n\n\n"),
            ("txn", "\nwatch a\n\n\n"),
            ("txn", "\nput a\n\n\n"),
            ("txn", "\nput a b --lease=zz\n\n\n"),
            ("txn", "\nget a --nonsense\n\n\n"),
            ("txn", "\nget a --prefix --from-key\n\n\n"),
            ("txn", "\nput a b\nput a c\n\n\n"),
            ("txn", "\nget a"),
            "txn x",
        ],
    )


def test_lease_commands_match_etcdctl(etcd_pair: CtlComparisonServerPair) -> None:
    assert_same_output(
        etcd_pair,
        [
            "lease list -w *",
            *expand_mutating_command("lease grant 100"),
            "lease grant",
            "lease grant x",
            "lease grant 99999999999",
            "lease timetolive 123 -w *",
            "lease timetolive",
            "lease timetolive xyz",
            "lease keep-alive 123",
            "lease keep-alive 123 --once",
            "lease keep-alive",
            "lease keep-alive zz",
            "lease revoke 123",
            "lease revoke",
            "lease revoke x",
            "lease list x -w simple",
            # This must come after `lease list`. The lease expires after 2 s, at a slightly
            # different time on each server, so the lists could differ.
            "lease grant 0",
        ],
    )


def _diff_with_ids(etcd_pair: CtlComparisonServerPair, line: str, ids: list[str]) -> str:
    """Call `CtlComparisonServerPair.diff_output` for a command whose ID argument differs between
    the servers."""
    etcd_pair.ids = ids
    return etcd_pair.diff_output(line.split())


def test_member_commands_match_etcdctl(etcd_pair: CtlComparisonServerPair) -> None:
    assert_same_output(
        etcd_pair,
        [
            "member list -w *",
            "member list --hex -w *",
            "member list --consistency s",
            "member list x",
            "member add",
            "member add n",
            "member add n --peer-urls",
            "member add n --peer-urls x",
            "member promote",
            "member promote zz",
            "member promote 12",
            "member update",
            "member update zz --peer-urls http://127.0.0.1:3",
            "member update 12 --peer-urls http://127.0.0.1:3",
            "member remove",
            "member remove zz",
            "member remove 12",
            "member remove 12 12",
            "move-leader",
            "move-leader zz",
            "move-leader 12",
        ],
    )


def test_adding_and_removing_learner_matches_etcdctl(etcd_pair: CtlComparisonServerPair) -> None:
    """The members can be listed in a different order, because each server assigns its own ID to the
    learner."""
    differences = []
    for port, flags in enumerate(("-w simple", "-w json", "-w json --hex"), 1):
        urls = f"--peer-urls http://127.0.0.1:{port},http://localhost:{port}"
        expected, actual = etcd_pair.run_both(f"member add n {urls} --learner {flags}".split())
        assert sorted_output_tokens(
            etcd_pair, etcd_pair.etcdctl_server, expected
        ) == sorted_output_tokens(etcd_pair, etcd_pair.kvorumctl_server, actual)
        ids = [
            _parse_learner_id(result)
            for result in etcd_pair.run_both(["member", "list", "-w", "simple"])
        ]
        differences.append(_diff_with_ids(etcd_pair, "member promote ID", ids))
        update = f"member update ID --peer-urls http://[::1]:3 {flags}"
        # The IDs are equal if both servers added the learner within the same second.
        if ids[0] == ids[1]:
            differences.append(_diff_with_ids(etcd_pair, update, ids))
        else:
            expected, actual = etcd_pair.run_both(update.split())
            assert sorted_output_tokens(
                etcd_pair, etcd_pair.etcdctl_server, expected
            ) == sorted_output_tokens(etcd_pair, etcd_pair.kvorumctl_server, actual)
        differences.append(_diff_with_ids(etcd_pair, f"member remove ID {flags}", ids))
    assert not any(differences), "\n\n".join(filter(None, differences))


def sorted_output_tokens(
    etcd_pair: CtlComparisonServerPair, member: MemberProcess, result: CommandResult
) -> list[str]:
    """Split the normalized output into tokens, and sort them so that order does not matter."""
    assert result.code == 0, result
    text = etcd_pair.normalize_output(member, result.out).decode()
    return sorted(re.split(r'(?:"members":\[)|[,{}\n\]"]+', text))


def _parse_learner_id(result: CommandResult) -> str:
    [line] = [line for line in result.out.decode().splitlines() if "unstarted" in line]
    return line.partition(",")[0]


@pytest.mark.parametrize(
    "endpoints", ["ftp://127.0.0.1:1", "http://127.0.0.1:1:2", "127.0.0.1:x", ""]
)
def test_invalid_endpoints_fail_with_same_exit_code(
    etcd_pair: CtlComparisonServerPair, endpoints: str
) -> None:
    """Compare only the exit codes. The error messages differ, because etcdctl keeps retrying and
    eventually reports a timeout."""
    args = [f"--endpoints={endpoints}", "--command-timeout=200ms", "get", "a"]
    expected = subprocess.run([etcd_pair.etcdctl, *args], capture_output=True, check=False)
    actual = run_kvorumctl(args, b"", {})
    assert actual.code == expected.returncode
    assert actual.error.startswith("Error: ")


def test_endpoint_commands_match_etcdctl(etcd_pair: CtlComparisonServerPair) -> None:
    assert_same_output(
        etcd_pair,
        [
            "endpoint status -w json",
            "endpoint status -w fields",
            "endpoint status --hex -w fields",
            "endpoint status -w protobuf",
            "endpoint status --cluster -w json",
            "endpoint health -w simple",
            "endpoint health -w json",
            "endpoint health -w fields",
            "endpoint health -w protobuf",
            "endpoint health --cluster",
            "endpoint hashkv --rev 5 -w *",
            "endpoint hashkv --hex --rev 5 -w fields",
            "endpoint hashkv --rev 9999",
            "endpoint --cluster health",
            "defrag",
            "defrag --cluster",
            "defrag x",
            "alarm list -w *",
            "alarm disarm -w *",
            "alarm list x",
            "alarm disarm x",
        ],
    )


def test_downgrade_commands_match_etcdctl(etcd_pair: CtlComparisonServerPair) -> None:
    assert_same_output(
        etcd_pair,
        [
            "downgrade validate 3.6 -w *",
            "downgrade validate 3.6.0",
            "downgrade validate",
            "downgrade validate x",
            "downgrade validate 3.5",
            "downgrade enable",
            "downgrade enable 3.6 x",
            "downgrade cancel x",
        ],
    )
    for output_format in ("simple", "json", "protobuf"):
        # The previous downgrade may have lowered the cluster version before it was canceled, so
        # wait for the version to return to 3.7.
        wait_for(
            lambda: all(
                map(
                    _has_cluster_version_3_7, (etcd_pair.etcdctl_server, etcd_pair.kvorumctl_server)
                )
            ),
            "version 3.7 again",
        )
        assert_same_output(
            etcd_pair,
            [f"downgrade enable 3.6 -w {output_format}", f"downgrade cancel -w {output_format}"],
        )


def _has_cluster_version_3_7(member: MemberProcess) -> bool:
    return b'"etcdcluster":"3.7' in member.http_get("/version")[1]


def test_role_and_user_commands_match_etcdctl(etcd_pair: CtlComparisonServerPair) -> None:
    assert_same_output(
        etcd_pair,
        [
            "role add r1",
            "role add r2 -w json",
            "role add r3 -w fields",
            "role add r4 -w protobuf",
            "role add r1",
            "role add",
            "role add a b",
            "role get r1 -w *",
            "role grant-permission r1 read k",
            "role grant-permission r1 write k z",
            "role grant-permission r1 readwrite kk --prefix",
            "role grant-permission r1 readwrite m --from-key",
            "role grant-permission r1 READ ''",
            "role grant-permission r1 read '' --prefix",
            *expand_mutating_command("role grant-permission r1 readwrite zz"),
            "role grant-permission r1 bad m",
            "role grant-permission r1 read k --prefix --from-key",
            "role grant-permission r1 read k z --prefix",
            "role grant-permission r1 read k z --from-key",
            "role grant-permission r1 read",
            "role grant-permission missing read x",
            "role get r1 -w *",
            "role get",
            "role get missing",
            "role list -w *",
            "role list x",
            "role revoke-permission r1 k",
            "role revoke-permission r1 k z",
            "role revoke-permission r1 kk --prefix",
            "role revoke-permission r1 m --from-key",
            "role revoke-permission r1 zz -w json",
            "role revoke-permission r1 missing",
            "role revoke-permission r1",
            "role revoke-permission r1 '' --prefix",
            "role revoke-permission r1 a --from-key --prefix",
            "role delete r2",
            "role delete r3 -w fields",
            "role delete missing",
            "role delete",
            "user add u1 --no-password",
            "user add u2:pw",
            "user add u3 --new-user-password pw -w json",
            ("user add u4 --interactive=false", "pw\n"),
            ("user add u5", "pw\npw\n"),
            ("user add u6", "pw\nother\n"),
            "user add u1",
            "user add",
            "user add :pw",
            "user add '' --no-password",
            "user add '' --new-user-password pw",
            ("user add '' --interactive=false", "pw\n"),
            "user add u7:",
            "user add a b",
            "user get u1 -w *",
            "user grant-role u1 r1",
            *expand_mutating_command("user grant-role u1 r4"),
            "user grant-role u1 missing",
            "user grant-role u1",
            "user get u1 -w *",
            "user get u1 --detail -w simple",
            "user get u1 --detail -w json",
            "user get u1 --detail -w fields",
            "user get u1 --detail -w protobuf",
            "user get missing",
            "user get",
            "user list -w *",
            "user list x",
            *expand_mutating_command("user passwd u2 --interactive=false", "pw2\n"),
            ("user passwd u2", "pw2\npw2\n"),
            ("user passwd missing --interactive=false", "pw2\n"),
            "user passwd",
            "user revoke-role u1 r1",
            "user revoke-role u1 r4 -w json",
            "user revoke-role u1 r1",
            "user revoke-role u1",
            "user delete u3",
            "user delete missing",
            "user delete",
        ],
    )


def test_miscellaneous_commands_match_etcdctl(etcd_pair: CtlComparisonServerPair) -> None:
    assert_same_output(
        etcd_pair,
        [
            "nonsense",
            "--nonsense",
            "completion",
            "completion xx",
            "check perf --load x",
            "check datascale --load x",
            "snapshot save",
            "snapshot save a b",
            "snapshot save /missing/file",
            "make-mirror",
            "make-mirror a b",
            "make-mirror x --dest-prefix a --no-dest-prefix",
            "make-mirror x --dest-cert a",
            "lock",
            "lock l --ttl x",
            "elect",
            "elect e",
            "elect e p -l",
            "elect a b c",
            "watch",
            "watch a b --prefix",
            "watch a --rev=-1",
            "watch a --nonsense",
            "lock l1 echo hi",
            "lock l2 -- sh -c 'echo ${ETCD_LOCK_KEY%/*} $ETCD_LOCK_REV; exit 7'",
            "lock l3 nonsense",
            "lock l4 --ttl 0 -w json -- echo hi",
        ],
    )


def test_global_flags_match_etcdctl(etcd_pair: CtlComparisonServerPair) -> None:
    assert_same_output(
        etcd_pair,
        [
            "get a --command-timeout 0s",
            "get a --command-timeout x",
            "get a --max-recv-bytes 5",
            "get a --max-recv-bytes -1",
            "put a 01234567890 --max-request-bytes 5",
            "get a --cert x",
            "get a --key x",
            "get a --user root:x",
            "get a --user root --password x",
            "get a --auth-jwt-token x",
            "get a --dial-timeout 1s --keepalive-time 5s --keepalive-timeout 6s",
            "get a --insecure-transport --insecure-discovery",
        ],
    )
    for name, value in (
        ("ETCDCTL_WRITE_OUT", "json"),
        ("ETCDCTL_HEX", "true"),
        ("ETCDCTL_ENDPOINTS", "x:1"),
        ("ETCDCTL_DIAL_TIMEOUT", "5s"),
        ("ETCDCTL_NONSENSE", "x"),
        ("ETCDCTL_API", "3"),
    ):
        assert_same_output(etcd_pair, ["get a", "get a -w simple"], **{name: value})


def test_authentication_matches_etcdctl(etcd_pair: CtlComparisonServerPair) -> None:
    assert_same_output(
        etcd_pair,
        [
            "auth status -w *",
            "auth status x",
            "auth enable x",
            "auth disable x",
            "auth disable",
            "auth enable",
            "user add root:rp",
            "auth enable",
            "auth status",
            "get a",
            "get a --user root:rp",
            "get a --user root --password rp",
            ("get a --user root", "rp\n"),
            "get a --user root:bad",
            "get a --user missing:bad",
            "get a --user u2:pw2",
            "put a b --user u2:pw2",
            "role list --user u2:pw2",
            "user get u2 --user u2:pw2",
            "get a --auth-jwt-token x",
            "endpoint health",
            "endpoint status",
            "endpoint hashkv",
            "endpoint health --user u2:pw2",
            "auth status -w json --user root:rp",
            "auth disable --user root:rp",
        ],
    )
