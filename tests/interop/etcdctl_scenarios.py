"""Sequences of etcdctl commands whose output must be the same for etcd and Kvorum."""

from __future__ import annotations

from harness.etcdctl_runner import EtcdctlCommand, ctl_command

_SIZE_PATTERN = r"\b\d+(\.\d+)? [kMG]?B\b"
_OUTPUT_FORMATS = ("simple", "json", "fields", "table")
_VERSION_PATTERN = r"\b\d+\.\d+\.\d+\b"
STATUS_NUMBER_PATTERNS = (
    _VERSION_PATTERN,
    r'"(dbSize|dbSizeInUse|raftIndex|raftAppliedIndex)":\d+',
    r'"(DBSize|DBSizeInUse|RaftIndex|RaftTerm|RaftAppliedIndex)" : \d+',
    _SIZE_PATTERN,
    r"(\|? *,? *)\b\d+\b *[,|] *\b\d+\b *[,|] *\b\d+\b",  # raft term, index, applied index
)

DUPLICATE_MEMBER_PATTERNS = (r"Peer URLs already exists|member ID already exist",)
"""Adding a duplicate member can fail with either error. A member ID is a hash of the peer URLs and
the current time in seconds, so the IDs collide only if both members are added in the same second.
"""

PUT = [
    ctl_command("put", "foo", "bar"),
    ctl_command("put", "foo", "bar2", "--prev-kv"),
    ctl_command("put", "foo", "bar3", "--prev-kv", "-w", "json"),
    ctl_command("put", "foo", "bar4", "--prev-kv", "-w", "fields"),
    ctl_command("put", "foo", "bar5", "-w", "protobuf"),
    ctl_command("put", "foo", "bar6", "-w", "table"),
    ctl_command("put", "foo", "--ignore-value"),
    ctl_command("put", "foo", "--ignore-value", "--prev-kv"),
    ctl_command("put", "foo", "bar7", "--ignore-lease"),
    ctl_command("put", "foo", "bar8", "--ignore-value"),
    ctl_command("put", "stdin", stdin="from standard input\nin two lines"),
    ctl_command("put", "empty", ""),
    ctl_command("put", "dash", "--", "-1"),
    ctl_command("put", "unicode", "schön ☃ \t tab"),
    ctl_command("put", "missing", "--ignore-value"),
    ctl_command("put", "missing", "x", "--ignore-lease"),
    ctl_command("put", "x", "y", "--lease=1234abcd"),
    ctl_command("put", "x", "y", "--lease=no-hex"),
    ctl_command("put", "", "y"),
    ctl_command("put"),
    ctl_command("endpoint", "hashkv"),
]

GET = [
    *(ctl_command("put", f"get/{letter}", f"value {letter}") for letter in "edcba"),
    ctl_command("put", "get/a", "value a again"),
    ctl_command("get", "get/a"),
    ctl_command("get", "get/none"),
    ctl_command("get", "get/a", "get/d"),
    ctl_command("get", "get/d", "get/a"),
    ctl_command("get", "get/", "--prefix"),
    ctl_command("get", "get/c", "--from-key", "--limit=2"),
    ctl_command("get", "", "--from-key", "--limit=3"),
    ctl_command("get", "get/", "--prefix", "--keys-only"),
    ctl_command("get", "get/", "--prefix", "--keys-only", "-w", "json"),
    ctl_command("get", "get/", "--prefix", "--print-value-only"),
    ctl_command("get", "get/", "--prefix", "--count-only", "-w", "fields"),
    ctl_command("get", "get/", "--prefix", "--count-only"),
    ctl_command("get", "get/", "--prefix", "--limit=2", "-w", "json"),
    ctl_command("get", "get/", "--prefix", "--consistency=s"),
    ctl_command("get", "get/", "--prefix", "--consistency=x"),
    *(
        ctl_command("get", "get/", "--prefix", f"--order={order}", f"--sort-by={field}")
        for order in ("ASCEND", "DESCEND")
        for field in ("KEY", "CREATE", "MODIFY", "VALUE", "VERSION")
    ),
    ctl_command("get", "get/", "--prefix", "--order=sideways"),
    ctl_command("get", "get/", "--prefix", "--sort-by=colour"),
    ctl_command("get", "get/a", "--rev=2"),
    ctl_command("get", "get/", "--prefix", "--rev=20", "--limit=1"),
    ctl_command("get", "get/a", "--rev=1000000"),
    ctl_command("get", "get/a", "-w", "json"),
    ctl_command("get", "get/a", "-w", "fields"),
    ctl_command("get", "get/a", "-w", "protobuf"),
    ctl_command("get", "get/a", "-w", "table"),
    ctl_command("get", "get/a", "--hex"),
    ctl_command("get", "get/a", "get/d", "--prefix"),
    ctl_command("get"),
    ctl_command("endpoint", "hashkv"),
]

DELETE = [
    *(ctl_command("put", f"del/{letter}", letter) for letter in "abcdefg"),
    ctl_command("del", "del/a"),
    ctl_command("del", "del/a"),
    ctl_command("del", "del/b", "--prev-kv"),
    ctl_command("del", "del/c", "del/e", "--prev-kv"),
    ctl_command("del", "del/e", "-w", "json"),
    ctl_command("del", "del/", "--prefix", "--prev-kv", "-w", "json"),
    ctl_command("put", "zz1", "1"),
    ctl_command("put", "zz2", "2"),
    ctl_command("del", "zz", "--from-key"),
    ctl_command("del", "x", "-w", "fields"),
    ctl_command("del", "x", "-w", "protobuf"),
    ctl_command("del", "a", "b", "--from-key"),
    ctl_command("del"),
]

_TXN_INPUT = """value("txn/a") = "1"
mod("txn/none") = "0"

put txn/b "two words"
get txn/a
del txn/c

get txn/ --prefix

"""
TXN = [
    ctl_command("put", "txn/a", "1"),
    ctl_command("put", "txn/c", "1"),
    ctl_command("txn", stdin=_TXN_INPUT),
    ctl_command("txn", "-w", "json", stdin=_TXN_INPUT),
    ctl_command("txn", "-w", "fields", stdin=_TXN_INPUT),
    ctl_command("txn", "-w", "protobuf", stdin=_TXN_INPUT),
    ctl_command("txn", "-i", stdin=_TXN_INPUT),
    ctl_command("txn", stdin='value("txn/a") = "9"\n\nput txn/x 1\n\nget txn/a\n\n'),
    ctl_command("txn", stdin='version("txn/a") > "0"\n\nput txn/d 1\nput txn/d 2\n\n\n'),
    ctl_command("txn", stdin='create("txn/a") < "2"\n\nput a\n\n\n'),
    ctl_command("txn", stdin="\nput txn/e 1\n\n\n"),
    ctl_command("txn", stdin="nonsense\n\n\n\n"),
]

LEASE = [
    ctl_command("lease", "grant", "1000", save="lease"),
    ctl_command("put", "lease/a", "1", "--lease={lease}"),
    ctl_command("put", "lease/b", "2"),
    ctl_command("get", "lease/", "--prefix", "-w", "fields"),
    ctl_command("lease", "timetolive", "{lease}", masks=(r"remaining\(\d+s\)",)),
    ctl_command("lease", "timetolive", "{lease}", "--keys", masks=(r"remaining\(\d+s\)",)),
    ctl_command("lease", "timetolive", "{lease}", "--keys", "-w", "json", masks=(r'"ttl":\d+',)),
    ctl_command(
        "lease", "timetolive", "{lease}", "--keys", "-w", "fields", masks=(r'"TTL" : \d+',)
    ),
    ctl_command("lease", "keep-alive", "{lease}", "--once"),
    ctl_command("lease", "keep-alive", "{lease}", "--once", "-w", "json"),
    ctl_command("lease", "list"),
    ctl_command("lease", "list", "-w", "json"),
    ctl_command("lease", "revoke", "{lease}"),
    ctl_command("lease", "revoke", "{lease}"),
    ctl_command("get", "lease/", "--prefix"),
    ctl_command("lease", "timetolive", "{lease}"),
    ctl_command("lease", "keep-alive", "{lease}"),
    ctl_command("lease", "grant", "1", save="short", masks=(r"TTL\(\d+s\)",)),
    ctl_command("lease", "revoke", "{short}"),
    ctl_command("lease", "grant", "9000000001"),
    ctl_command("lease", "grant", "many"),
    ctl_command("lease", "grant", "3", save="kept"),
    ctl_command("lease", "keep-alive", "{kept}", lines=3),
    ctl_command("lease", "revoke", "{kept}"),
]

WATCH = [
    # This command must run first. It uses the watcher count metric to tell when its watch is ready,
    # and a watcher left over from an earlier command would distort that count.
    ctl_command(
        "watch",
        "watched",
        "--progress-notify",
        ready_metric="etcd_debugging_mvcc_watcher_total",
        during=(ctl_command("put", "watched", "1"), ctl_command("del", "watched")),
        lines=6,
    ),
    ctl_command("put", "watch/a", "1"),
    ctl_command("put", "watch/a", "2"),
    ctl_command("put", "watch/b", "3"),
    ctl_command("del", "watch/a"),
    ctl_command("watch", "watch/", "--prefix", "--rev=1", lines=12),
    ctl_command("watch", "watch/", "--prefix", "--rev=1", "--prev-kv", lines=16),
    ctl_command("watch", "watch/a", "--rev=1", "-w", "json", lines=1),
    ctl_command("watch", "watch/a", "--rev=1", "-w", "fields", lines=25),
    ctl_command("watch", "watch/a", "watch/z", "--rev=1", lines=12),
    ctl_command("watch", "watch/z", "watch/a", "--rev=1"),
    ctl_command("watch", "-i", stdin="watch watch/a --rev=1\n", lines=9),
    ctl_command("watch", "-i", stdin="watch watch/b --rev=1 --prev-kv\n", lines=3),
    ctl_command("watch", "-i", stdin="watch watch/quiet\nprogress\n", lines=1),
    ctl_command("watch", "-i", stdin="sing\n"),
    ctl_command(
        "watch", "watch/a", "--rev=1", "--", "sh", "-c", "env | grep ETCD_WATCH_ | sort", lines=21
    ),
    ctl_command("watch"),
]

COMPACT = [
    ctl_command("put", "compact", "1"),
    ctl_command("put", "compact", "2"),
    ctl_command("compaction", "5"),
    ctl_command("compaction", "5"),
    ctl_command("compaction", "6", "--physical"),
    ctl_command("compaction", "100000"),
    ctl_command("compaction", "word"),
    ctl_command("get", "compact", "--rev=3"),
    ctl_command("watch", "compact", "--rev=2"),
    ctl_command("watch", "compact", "--rev=6", "--prefix", lines=6),
]

ENDPOINT = [
    ctl_command("endpoint", "health"),
    ctl_command("endpoint", "health", "-w", "json"),
    ctl_command("endpoint", "health", "-w", "fields"),
    ctl_command("endpoint", "health", "-w", "table"),
    ctl_command("endpoint", "health", "--cluster"),
    *(
        ctl_command("endpoint", "status", "-w", fmt, masks=STATUS_NUMBER_PATTERNS)
        for fmt in _OUTPUT_FORMATS
    ),
    ctl_command("endpoint", "status", "--cluster", masks=STATUS_NUMBER_PATTERNS),
    # The hash covers lease IDs, which differ between servers.
    *(
        ctl_command("endpoint", "hashkv", "-w", fmt, masks=(r"\b\d{5,10}\b",))
        for fmt in _OUTPUT_FORMATS
    ),
]

MAINTENANCE = [
    ctl_command("defrag"),
    ctl_command("defrag", "--cluster"),
    ctl_command("alarm", "list"),
    ctl_command("alarm", "disarm"),
    ctl_command("move-leader", "1234"),
]

SNAPSHOT = [ctl_command("snapshot", "save", "one.snap", masks=(r'"size":"[^"]*"',))]

_PEER_URLS_FLAG = "--peer-urls=http://127.0.0.1:1"
MEMBER = [
    ctl_command("member", "list"),
    ctl_command("member", "list", "-w", "json"),
    ctl_command("member", "list", "-w", "fields"),
    ctl_command("member", "list", "-w", "table"),
    ctl_command("member", "list", "-w", "protobuf"),
]
_MEMBER_COMMANDS = [
    ctl_command("member", "remove", "1234"),
    ctl_command("member", "promote", "1234"),
    ctl_command("member", "update", "1234", _PEER_URLS_FLAG),
    ctl_command("member", "add", "late", "--peer-urls=not-an-url"),
    ctl_command(
        "member",
        "add",
        "late",
        "--learner",
        "--peer-urls=http://127.0.0.1:1",
        save="late",
        unordered=True,
    ),
    ctl_command("member", "add", "more", "--learner", "--peer-urls=http://127.0.0.1:2"),
    ctl_command(
        "member", "add", "late", "--learner", _PEER_URLS_FLAG, masks=DUPLICATE_MEMBER_PATTERNS
    ),
    ctl_command("member", "list", "-w", "table", unordered=True),
    ctl_command("member", "promote", "{late}"),
    ctl_command("member", "update", "{late}", "--peer-urls=http://127.0.0.1:3"),
    ctl_command("member", "remove", "{late}"),
    ctl_command("member", "remove", "{late}"),
    ctl_command("member", "list"),
]
# etcd 3.5 responds to a change of its members before Raft knows that it was applied. Until then,
# Raft drops the next change, which times out. A write in between rules that out.
MEMBERSHIP = [
    step for command in _MEMBER_COMMANDS for step in (command, ctl_command("put", "between", "1"))
]

LOCK = [
    ctl_command(
        "lock", "jobs", "--", "sh", "-c", "echo $ETCD_LOCK_KEY; echo $ETCD_LOCK_REV", save="l1"
    ),
    ctl_command("lock", "jobs", "--", "sh", "-c", "exit 7"),
    ctl_command(
        "lock",
        "jobs",
        ready_metric="revision",
        during=(ctl_command("get", "jobs", "--prefix", "--keys-only", save="l2"),),
        lines=2,
    ),
    ctl_command("get", "jobs", "--prefix"),
    ctl_command("lock", "jobs", "--ttl=0", "--", "true"),
]

ELECT = [
    ctl_command(
        "elect",
        "office",
        "p1",
        ready_metric="revision",
        during=(
            ctl_command("get", "office", "--prefix", "--print-value-only"),
            ctl_command("elect", "office", "--listen", lines=2, save="l3"),
        ),
        lines=2,
    ),
    ctl_command("get", "office", "--prefix"),
    ctl_command("elect"),
]

AUTH = [
    ctl_command("role", "add", "root"),
    ctl_command("role", "add", "reader"),
    ctl_command("role", "add", "reader"),
    ctl_command("role", "grant-permission", "reader", "read", "open/", "--prefix"),
    ctl_command("role", "grant-permission", "reader", "readwrite", "box"),
    ctl_command("role", "grant-permission", "reader", "write", "from", "--from-key"),
    ctl_command("role", "grant-permission", "nobody", "read", "x"),
    ctl_command("role", "get", "reader"),
    ctl_command("role", "get", "reader", "-w", "json"),
    ctl_command("role", "list"),
    ctl_command("role", "revoke-permission", "reader", "from", "--from-key"),
    ctl_command("role", "revoke-permission", "reader", "nothing"),
    ctl_command("user", "add", "root:secret"),
    ctl_command("user", "add", "ann:pw1"),
    ctl_command("user", "add", "ann:pw1"),
    ctl_command("user", "add", "nopw", "--no-password"),
    ctl_command("user", "add", "late", "--interactive=false", stdin="pw2\n"),
    ctl_command("user", "grant-role", "root", "root"),
    ctl_command("user", "grant-role", "ann", "reader"),
    ctl_command("user", "grant-role", "ann", "nothing"),
    ctl_command("user", "get", "ann"),
    ctl_command("user", "get", "ann", "--detail"),
    ctl_command("user", "list"),
    ctl_command("auth", "status"),
    ctl_command("auth", "enable"),
    ctl_command("get", "open/x"),
    ctl_command("--user=ann:wrong", "get", "open/x"),
    ctl_command("--user=ann:pw1", "get", "open/x"),
    ctl_command("--user=ann:pw1", "get", "closed"),
    ctl_command("--user=ann:pw1", "put", "box", "1"),
    ctl_command("--user=ann:pw1", "put", "open/x", "1"),
    ctl_command("--user=ann", "--password=pw1", "get", "box"),
    ctl_command("--user=ann:pw1", "user", "list"),
    ctl_command("--user=ann:pw1", "watch", "closed"),
    ctl_command(
        "--user=root:secret", "user", "passwd", "ann", "--interactive=false", stdin="pw3\n"
    ),
    ctl_command("--user=ann:pw1", "get", "box"),
    ctl_command("--user=ann:pw3", "get", "box"),
    ctl_command("--user=root:secret", "user", "revoke-role", "ann", "reader"),
    ctl_command("--user=ann:pw3", "get", "box"),
    ctl_command("--user=root:secret", "auth", "status"),
    ctl_command("--user=root:secret", "auth", "disable"),
    ctl_command("user", "delete", "ann"),
    ctl_command("user", "delete", "ann"),
    ctl_command("role", "delete", "reader"),
    ctl_command("role", "delete", "reader"),
    ctl_command("auth", "status"),
]

SCENARIOS: dict[str, list[EtcdctlCommand]] = {
    "put": PUT,
    "get": GET,
    "delete": DELETE,
    "txn": TXN,
    "lease": LEASE,
    "watch": WATCH,
    "compact": COMPACT,
    "lock": LOCK,
    "elect": ELECT,
    "endpoint": ENDPOINT,
    "maintenance": MAINTENANCE,
    "member": MEMBER,
    "snapshot": SNAPSHOT,
    "membership": MEMBERSHIP,
    "auth": AUTH,
}
