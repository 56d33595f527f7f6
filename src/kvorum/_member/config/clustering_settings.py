"""Settings of the cluster: discovery, elections, and automatic compaction."""

from __future__ import annotations

from typing import ClassVar

from kvorum._member.config.setting_spec import setting, settings_section
from kvorum._member.config.value_types import STRING_SET, ChoiceType, MultiChoiceType
from kvorum._wire.net.urls import URL, parse_urls


@settings_section
class ClusteringSettings:
    """How members find each other, and how much history they keep."""

    SECTION: ClassVar[str] = "Clustering"

    initial_advertise_peer_urls: tuple[URL, ...] = setting(
        parse_urls("http://localhost:2380"),
        "URLs at which other members can reach this member. They must match its entry in "
        "initial-cluster. To change them later, run `kvorumctl member update`.",
    )
    initial_cluster: str = setting(
        "default=http://localhost:2380",
        "Initial members of the cluster, as name=URL pairs with their peer URLs, separated by "
        "commas. By default, only this member. Example: "
        "`a=http://10.0.0.1:2380,b=http://10.0.0.2:2380,c=http://10.0.0.3:2380`. After the first "
        "start, the member uses the list in its data directory instead.",
    )
    initial_cluster_state: str = setting(
        "new",
        "new to create a cluster, or existing to join one. Ignored if the member already has data.",
        kind=ChoiceType("new", "existing"),
        zero_is_default=True,
    )
    initial_cluster_token: str = setting(
        "etcd-cluster",
        "Unique text for a new cluster. The IDs of the cluster and its members are derived "
        "from it, so that members of different clusters are never confused.",
    )
    advertise_client_urls: tuple[URL, ...] = setting(
        parse_urls("http://localhost:2379"),
        "URLs at which clients can reach this member. Clients find them in the member list, so "
        "use localhost only if all clients are on this machine. Required if listen-client-urls is "
        "set.",
    )
    discovery_token: str = setting(
        "",
        "Token of the cluster at a v3 discovery service. Requires discovery-endpoints.",
    )
    discovery_endpoints: tuple[str, ...] = setting(
        (),
        "gRPC endpoints of a v3 discovery service: another cluster, through which new members "
        "find each other. Cannot be combined with initial-cluster or discovery-srv.",
        kind=STRING_SET,
    )
    discovery_dial_timeout: float = setting(2.0, "Timeout for connecting to the discovery service.")
    discovery_request_timeout: float = setting(
        5.0, "Timeout for a request to the discovery service, excluding the time to connect."
    )
    discovery_keepalive_time: float = setting(
        2.0, "Interval between pings to the discovery service."
    )
    discovery_keepalive_timeout: float = setting(
        6.0, "How long to wait for the discovery service to respond to a ping."
    )
    discovery_insecure_transport: bool = setting(
        True, "Connect to the discovery service without TLS."
    )
    discovery_insecure_skip_tls_verify: bool = setting(
        False, "Do not verify the certificate of the discovery service."
    )
    discovery_cert: str = setting("", "File with the client certificate for the discovery service.")
    discovery_key: str = setting("", "File with the private key of discovery-cert.")
    discovery_cacert: str = setting(
        "", "File with the CA certificates that verify the discovery service."
    )
    discovery_user: str = setting("", "User for the discovery service, as name or name:password.")
    discovery_password: str = setting(
        "", "Password for the discovery service, if discovery-user does not contain it."
    )
    discovery_auth_token: str = setting(
        "", "JWT to authenticate to the discovery service with, instead of a password.", flag=False
    )
    discovery_server_name: str = setting(
        "", "Host name expected in the certificate of the discovery service.", flag=False
    )
    discovery_max_request_bytes: int = setting(
        0,
        "Has no effect. Accepted for compatibility.",
        flag=False,
    )
    discovery_max_recv_bytes: int = setting(
        0,
        "Maximum size of a response from the discovery service, in bytes; 0 means the "
        "client's default.",
        flag=False,
    )
    discovery_fallback: str = setting(
        "exit",
        "What to do if discovery fails. Only exit is supported: proxy is refused, because the "
        "v2 proxy no longer exists.",
        kind=ChoiceType("exit", "proxy"),
        in_file=False,
    )
    discovery_srv: str = setting(
        "",
        "DNS domain whose SRV records list the initial members. Use it instead of initial-cluster.",
    )
    discovery_srv_name: str = setting(
        "",
        "Suffix for the service names in SRV queries, so that clusters can share the domain in "
        "discovery-srv.",
    )
    strict_reconfig_check: bool = setting(
        True, "Refuse membership changes that would cause the loss of the quorum."
    )
    pre_vote: bool = setting(
        True,
        "Run a trial vote before each election, so that a member that was disconnected does "
        "not disrupt the cluster.",
    )
    auto_compaction_retention: str = setting(
        "0",
        "How much history (old versions of keys) to keep, such as 30m. Reads and watches cannot "
        "go back further. 0 disables automatic compaction, so the database grows with every write "
        "unless something else compacts it. A number without a unit means hours in periodic mode, "
        "and revisions in revision mode (see auto-compaction-mode). Overrides `kvorumctl config "
        "set`.",
        zero_is_default=True,
    )
    auto_compaction_mode: str = setting(
        "periodic",
        "Whether auto-compaction-retention is a duration (periodic) or a number of revisions "
        "(revision).",
    )
    v2_deprecation: str = setting(
        "",
        "Stage of the removal of the v2 store. The value is checked, but always replaced by "
        "write-only.",
        kind=MultiChoiceType("write-only", "write-only-skip-check", "write-only-drop-data", "gone"),
        deprecated="--v2-deprecation is deprecated and scheduled for removal in v3.8. The"
        " default value is enforced, ignoring user input.",
        effective="write-only",
    )
