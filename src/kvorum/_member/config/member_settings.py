"""Settings of a single member: its files, listeners and limits."""

from __future__ import annotations

from typing import ClassVar

from kvorum._member.config.feature_gates import DEFAULT_GATES, FeatureGates
from kvorum._member.config.setting_spec import setting, settings_section
from kvorum._member.config.value_types import UINT, UINT32
from kvorum._wire.net.urls import URL, parse_urls


@settings_section
class MemberSettings:
    """Settings that affect only one member."""

    SECTION: ClassVar[str] = "Member"

    name: str = setting(
        "default",
        "Name of this member. It must be unique in the cluster, and match the name in "
        "initial-cluster.",
    )
    data_dir: str = setting(
        "",
        "Directory for the member's database, write-ahead log and Raft snapshots. Each member "
        "needs its own, on a disk that survives restarts.",
        effective="<name>.etcd",
    )
    wal_dir: str = setting(
        "",
        "Directory for the write-ahead log. Every write waits until this log is synced, so a "
        "dedicated disk can reduce latency. By default, it is in data-dir.",
        effective="<data-dir>/member/wal",
    )
    snapshot_count: int = setting(
        10000,
        "Number of applied log entries (about one per write) between two Raft snapshots; 0 means "
        "10000. Kvorum also takes one after 256 MB of log files. "
        "A Raft snapshot is a small file that records how much of the write-ahead log the "
        "database already contains, so that older log files can be deleted (see max-wals). A "
        "lower value leaves less of the log to read at startup, but writes this file more often. "
        "It is not a backup, and does not remove the history of keys: for these, see backup-to "
        "and auto-compaction-retention.",
        kind=UINT,
        zero_is_default=True,
    )
    heartbeat_interval: int = setting(
        100,
        "Interval at which the leader tells the other members that it is alive (one Raft tick), "
        "in milliseconds. Raise it, together with election-timeout, if a round trip between "
        "members takes longer than this. Use the same value on all members.",
        kind=UINT,
    )
    election_timeout: int = setting(
        1000,
        "How long a member waits without hearing from the leader before it starts an election, in "
        "milliseconds. The actual wait is random, up to twice this value. A higher value avoids "
        "needless elections on slow networks and disks, but writes pause for longer when the "
        "leader becomes unreachable. The shortest TTL of a lease is 1.5 times this value, rounded "
        "up to seconds. The timeout must be at least 5 times heartbeat-interval, and at most "
        "50000.",
        kind=UINT,
    )
    initial_election_tick_advance: bool = setting(
        True,
        "Skip most of the first election timeout at startup, so that the first election "
        "starts sooner.",
    )
    listen_peer_urls: tuple[URL, ...] = setting(
        parse_urls("http://localhost:2380"),
        "URLs to listen on for other members. Hosts must be IP addresses or localhost.",
    )
    listen_client_urls: tuple[URL, ...] = setting(
        parse_urls("http://localhost:2379"),
        "URLs to listen on for gRPC clients, and for HTTP clients unless listen-client-http-urls "
        "is set. Use https for TLS, and the host 0.0.0.0 for all network interfaces. If you set "
        "this, also set advertise-client-urls.",
    )
    listen_client_http_urls: tuple[URL, ...] = setting(
        (), "URLs to listen on for HTTP clients. If set, listen-client-urls serves only gRPC."
    )
    listen_admin_urls: tuple[URL, ...] = setting(
        (),
        "URLs on which to serve the cluster's own tools, with the peer certificate. "
        "advertise-client-urls must then lead here, and other clients see the scheme and port of "
        "listen-client-urls in the member list. kvorum up --instances sets this. Kvorum only.",
    )
    max_snapshots: int = setting(
        5,
        "Maximum number of Raft snapshot files to keep (see snapshot-count); 0 keeps all.",
        kind=UINT,
        deprecated="--max-snapshots is deprecated in 3.6 and will be decommissioned in 3.8.",
    )
    max_wals: int = setting(
        5,
        "Number of write-ahead log files to keep, of about 64 MB each; 0 keeps all. Files with "
        "entries after the last Raft snapshot are always kept (see snapshot-count).",
        kind=UINT,
    )
    memory_mlock: bool = setting(
        False,
        "Lock the memory of the process, including the database, so that it is never swapped out. "
        "Requires Linux, and no limit on locked memory (ulimit -l).",
    )
    quota_backend_bytes: int = setting(
        2 << 30,
        "Database size, in bytes, at which the cluster raises a NOSPACE alarm and refuses writes; "
        "0 means 2 GiB, and a negative number disables the quota. Reads and deletions still work "
        "during the alarm. Old versions of keys count toward the size, so also set "
        "auto-compaction-retention or --autopilot. Overrides `kvorumctl config set`.",
        zero_is_default=True,
    )
    backend_bbolt_freelist_type: str = setting(
        "map",
        "Has no effect, because Kvorum uses LMDB instead of bbolt. Accepted for compatibility.",
        zero_is_default=True,
    )
    backend_batch_interval: float = setting(
        0.1,
        "Maximum time before changes are committed to the database file. This does not affect "
        "durability, because acknowledged writes are already in the write-ahead log.",
        zero_is_default=True,
    )
    backend_batch_limit: int = setting(
        10000,
        "Number of changes after which they are committed to the database file, even if "
        "backend-batch-interval has not passed.",
        zero_is_default=True,
    )
    max_txn_ops: int = setting(
        128,
        "Maximum number of conditions in a transaction, and of operations in each of its "
        "branches. Larger transactions are rejected.",
        kind=UINT,
    )
    max_txn_read_bytes: int = setting(
        64 << 20,
        "Maximum number of stored bytes that a transaction may read for its conditions and for "
        "puts with ignore_value, while other writes wait. Each key of a compared range counts as "
        "64 bytes, plus its value if that is read. 0 means no limit, as in etcd. Kvorum only.",
        kind=UINT,
    )
    max_request_bytes: int = setting(
        1572864,
        "Maximum size of a client request in bytes, and therefore of a value. The limit for the "
        "whole gRPC message is 512 KiB higher. A setting above 10 MiB causes a warning.",
        kind=UINT,
    )
    memory_budget_bytes: int = setting(
        0,
        "Memory for all requests, responses and watches in progress, in bytes. When it is used "
        "up, the member refuses calls or closes connections. It does not limit the memory of the "
        "whole process. It must be at least 64 times the limit for a gRPC message (see "
        "max-request-bytes). Kvorum only.",
        kind=UINT,
        effective="256 MiB, or that minimum",
    )
    max_concurrent_streams: int = setting(
        4294967295,
        "Maximum number of concurrent calls (HTTP/2 streams) on a client connection. Kvorum never "
        "allows more than 100000.",
        kind=UINT32,
    )
    grpc_keepalive_min_time: float = setting(
        5.0,
        "Minimum interval between a client's pings. If a client pings more often, its "
        "connection is closed.",
    )
    grpc_keepalive_interval: float = setting(
        7200.0,
        "Interval between the server's pings to a client, which detect dead connections; 0 "
        "disables them.",
    )
    grpc_keepalive_timeout: float = setting(
        20.0,
        "How long to wait for the response to a ping before closing the connection; 0 "
        "disables the timeout.",
    )
    socket_reuse_port: bool = setting(
        False,
        "Set SO_REUSEPORT on listening sockets, so that other processes can bind the same port.",
    )
    socket_reuse_address: bool = setting(
        False, "Has no effect, because listening sockets always have SO_REUSEADDR."
    )
    enable_grpc_gateway: bool = setting(
        True, "Serve the gRPC API also as JSON over HTTP, at /v3/. The dashboard requires this."
    )
    raft_read_timeout: float = setting(
        5.0,
        "Read timeout of connections between members. Values below 5s are raised to 5s.",
        in_file=False,
    )
    raft_write_timeout: float = setting(
        5.0,
        "Write timeout of connections between members. Values below 5s are raised to 5s.",
        in_file=False,
    )
    feature_gates: FeatureGates = setting(
        DEFAULT_GATES,
        "Alpha and beta features to enable or disable, as Name=true or Name=false, separated "
        "by commas.",
    )
