"""Each command with both tools on servers that are alike: the same output and exit code."""

from __future__ import annotations

import re
import shlex
import subprocess
from collections.abc import Iterable, Iterator

import pytest

from tests.harness.binaries import Binaries
from tests.harness.member import Member, MemberFactory
from tests.harness.wait import wait_for

from .twins import FORMATS, Printed, Twins, run_ours

Case = str | tuple[str, str]
"""A line of arguments, and what stands on standard input. ``-w *`` stands for each format."""


@pytest.fixture(scope="module")
def twins(new_reference: Binaries, module_members: MemberFactory) -> Twins:
    return Twins(new_reference, module_members)


def compare(twins: Twins, cases: Iterable[Case], **environ: str) -> None:
    """Run all, in order, and tell all differences."""
    found = [
        difference
        for line, given in _spread(cases)
        if (difference := twins.difference(shlex.split(line), given.encode(), **environ))
    ]
    assert not found, "\n\n".join(found)


def _spread(cases: Iterable[Case]) -> Iterator[tuple[str, str]]:
    for case in cases:
        line, given = (case, "") if isinstance(case, str) else case
        if "-w *" not in line:
            yield line, given
            continue
        for name in FORMATS:
            yield line.replace("-w *", f"-w {name}"), given


def each_change(line: str, given: str = "") -> Iterator[Case]:
    """A command that changes something, in the formats that it has. For others etcdctl does it all
    the same, and then fails."""
    return ((f"{line} -w {name}", given) for name in FORMATS if name != "table")


def test_get(twins: Twins) -> None:
    compare(
        twins,
        [
            *each_change("put a 'x y'"),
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


def test_put_and_delete(twins: Twins) -> None:
    compare(
        twins,
        [
            *each_change("put k v --prev-kv"),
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
            *each_change("del missing"),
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


def test_a_range_is_deleted_after_a_warning(twins: Twins) -> None:
    theirs, ours = twins.run(["del", "r1", "r3"])
    assert ours == theirs
    assert "Warning: Keys between" in ours.error


def test_transactions(twins: Twins) -> None:
    holds = 'mod("t") > "0"\n'
    steps = '\nput t2 "some val"\nget t\ndel missing --prev-kv\n\nput x y\n\n'
    compare(
        twins,
        [
            "put t v1",
            *each_change("txn", holds + steps),
            *each_change("txn", 'value("t") = "zz"\n' + steps),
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
            ("txn -i", holds + "\n\n\n"),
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


def test_leases(twins: Twins) -> None:
    compare(
        twins,
        [
            "lease list -w *",
            *each_change("lease grant 100"),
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
            "lease grant 0",  # after the list: it expires in 2 s, on each server at another moment
        ],
    )


def _difference_with(twins: Twins, line: str, ids: list[str]) -> str:
    """As `Twins.difference`, for a command about something that has another id on each server."""
    twins.ids = ids
    return twins.difference(line.split())


def test_members(twins: Twins) -> None:
    compare(
        twins,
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


def test_a_learner_comes_and_goes(twins: Twins) -> None:
    """Each server gives it an id of its own, by which members are sorted."""
    found = []
    for port, more in enumerate(("-w simple", "-w json", "-w json --hex"), 1):
        urls = f"--peer-urls http://127.0.0.1:{port},http://localhost:{port}"
        theirs, ours = twins.run(f"member add n {urls} --learner {more}".split())
        assert parts(twins, twins.theirs, theirs) == parts(twins, twins.ours, ours)
        ids = [_learner(printed) for printed in twins.run(["member", "list", "-w", "simple"])]
        found.append(_difference_with(twins, "member promote ID", ids))
        update = f"member update ID --peer-urls http://[::1]:3 {more}"
        if ids[0] == ids[1]:  # both have added it in the same second
            found.append(_difference_with(twins, update, ids))
        else:
            theirs, ours = twins.run(update.split())
            assert parts(twins, twins.theirs, theirs) == parts(twins, twins.ours, ours)
        found.append(_difference_with(twins, f"member remove ID {more}", ids))
    assert not any(found), "\n\n".join(filter(None, found))


def parts(twins: Twins, member: Member, printed: Printed) -> list[str]:
    """What an output consists of, in any order."""
    assert printed.code == 0, printed
    text = twins.plain(member, printed.out).decode()
    return sorted(re.split(r'(?:"members":\[)|[,{}\n\]"]+', text))


def _learner(printed: Printed) -> str:
    [line] = [line for line in printed.out.decode().splitlines() if "unstarted" in line]
    return line.partition(",")[0]


@pytest.mark.parametrize(
    "endpoints", ["ftp://127.0.0.1:1", "http://127.0.0.1:1:2", "127.0.0.1:x", ""]
)
def test_endpoints_that_are_none(twins: Twins, endpoints: str) -> None:
    """The texts differ: etcdctl goes on trying, and tells that its time has run out."""
    args = [f"--endpoints={endpoints}", "--command-timeout=200ms", "get", "a"]
    theirs = subprocess.run([twins.etcdctl, *args], capture_output=True, check=False)
    ours = run_ours(args, b"", {})
    assert ours.code == theirs.returncode
    assert ours.error.startswith("Error: ")


def test_endpoints(twins: Twins) -> None:
    compare(
        twins,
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


def test_downgrades(twins: Twins) -> None:
    compare(
        twins,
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
    for form in ("simple", "json", "protobuf"):
        # A cluster may have got its lower version before the downgrade was cancelled.
        wait_for(lambda: all(map(_is_at_3_7, (twins.theirs, twins.ours))), "version 3.7 again")
        compare(twins, [f"downgrade enable 3.6 -w {form}", f"downgrade cancel -w {form}"])


def _is_at_3_7(member: Member) -> bool:
    return b'"etcdcluster":"3.7' in member.http("/version")[1]


def test_roles_and_users(twins: Twins) -> None:
    compare(
        twins,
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
            *each_change("role grant-permission r1 readwrite zz"),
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
            *each_change("user grant-role u1 r4"),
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
            *each_change("user passwd u2 --interactive=false", "pw2\n"),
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


def test_other_commands(twins: Twins) -> None:
    compare(
        twins,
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


def test_flags_of_all_commands(twins: Twins) -> None:
    compare(
        twins,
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
        compare(twins, ["get a", "get a -w simple"], **{name: value})


def test_users_need_permission(twins: Twins) -> None:
    compare(
        twins,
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
