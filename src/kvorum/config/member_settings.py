"""Settings of a single member: its files, listeners and limits."""

from __future__ import annotations

from typing import ClassVar

from kvorum.config.feature_gates import DEFAULT_GATES, FeatureGates
from kvorum.config.setting_spec import setting, settings_section
from kvorum.config.value_types import UINT, UINT32
from kvorum.net.urls import URL, parse_urls


@settings_section
class MemberSettings:
    """Settings that affect only one member."""

    SECTION: ClassVar[str] = "Member"

    name: str = setting(
        "default",
        "Name of this member. It must be unique in the cluster, and match the name in "
        "initial-cluster.",
    )
    data_dir: str = setting("", "Directory for all files of the member.", effective="<name>.etcd")
    wal_dir: str = setting(
        "",
        "Directory for the write-ahead log. By default, it is in data-dir.",
        effective="<data-dir>/member/wal",
    )
    snapshot_count: int = setting(
        10000,
        "Number of applied entries after which the member takes a Raft snapshot; 0 means 10000.",
        kind=UINT,
        zero_is_default=True,
    )
    heartbeat_interval: int = setting(
        100, "Interval between heartbeats (one Raft tick), in milliseconds.", kind=UINT
    )
    election_timeout: int = setting(
        1000,
        "Time without a heartbeat after which an election starts, in milliseconds. It must be "
        "at least 5 times heartbeat-interval, and at most 50000.",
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
        "URLs to listen on for gRPC clients, and for HTTP clients unless "
        "listen-client-http-urls is set.",
    )
    listen_client_http_urls: tuple[URL, ...] = setting(
        (), "URLs to listen on for HTTP clients. If set, listen-client-urls serves only gRPC."
    )
    max_snapshots: int = setting(
        5,
        "Maximum number of snapshot files to keep; 0 keeps all.",
        kind=UINT,
        deprecated="--max-snapshots is deprecated in 3.6 and will be decommissioned in 3.8.",
    )
    max_wals: int = setting(
        5, "Maximum number of write-ahead log files to keep; 0 keeps all.", kind=UINT
    )
    memory_mlock: bool = setting(
        False,
        "Lock the memory of the process, including the database, so that it is never swapped out.",
    )
    quota_backend_bytes: int = setting(
        2 << 30,
        "Database size, in bytes, at which the cluster raises a NOSPACE alarm and refuses "
        "writes; 0 means 2 GiB, and a negative number disables the quota.",
        zero_is_default=True,
    )
    backend_bbolt_freelist_type: str = setting(
        "map",
        "Data structure for the free pages of the database: array or map. Any other value "
        "means map.",
        zero_is_default=True,
    )
    backend_batch_interval: float = setting(
        0.1, "Maximum time before changes are committed to the database file.", zero_is_default=True
    )
    backend_batch_limit: int = setting(
        10000,
        "Maximum number of operations before changes are committed to the database file.",
        zero_is_default=True,
    )
    max_txn_ops: int = setting(128, "Maximum number of operations in a transaction.", kind=UINT)
    max_request_bytes: int = setting(
        1572864,
        "Maximum size of a client request, in bytes. The limit for the whole gRPC message is "
        "512 KiB higher. Values above 10 MiB cause a warning.",
        kind=UINT,
    )
    memory_budget_bytes: int = setting(
        0,
        "Memory for all requests, responses and watches in progress, in bytes. It must be at least "
        "64 times the limit for a gRPC message. Kvorum only.",
        kind=UINT,
        effective="256 MiB, or that minimum",
    )
    max_concurrent_streams: int = setting(
        4294967295,
        "Maximum number of concurrent HTTP/2 streams on a client connection.",
        kind=UINT32,
    )
    grpc_keepalive_min_time: float = setting(
        5.0,
        "Minimum interval between a client's pings. If a client pings more often, its "
        "connection is closed.",
    )
    grpc_keepalive_interval: float = setting(
        7200.0, "Interval between the server's pings to a client; 0 disables them."
    )
    grpc_keepalive_timeout: float = setting(
        20.0,
        "How long to wait for the response to a ping before closing the connection; 0 "
        "disables the timeout.",
    )
    socket_reuse_port: bool = setting(False, "Set SO_REUSEPORT on listening sockets.")
    socket_reuse_address: bool = setting(False, "Set SO_REUSEADDR on listening sockets.")
    enable_grpc_gateway: bool = setting(True, "Serve the gRPC API also as JSON over HTTP.")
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
