"""`ServerConfig`, which contains all settings of a member."""

from __future__ import annotations

import os
from functools import cache
from typing import Any, Final, NoReturn

from kvorum._member.config.clustering_settings import ClusteringSettings
from kvorum._member.config.member_settings import MemberSettings
from kvorum._member.config.operational_settings import (
    AutopilotSettings,
    BackupSettings,
    CheckAndTuningSettings,
    LoggingSettings,
    MonitoringSettings,
    TracingSettings,
    UnsafeSettings,
)
from kvorum._member.config.security_settings import AuthSettings, SecuritySettings
from kvorum._member.config.setting_spec import (
    SettingSpec,
    list_section_settings,
    setting,
    settings_section,
)
from kvorum._wire.net import urls
from kvorum._wire.net.urls import URL

GRPC_OVERHEAD_BYTES: Final = 512 * 1024
"""Bytes by which a gRPC message may exceed ``--max-request-bytes``, as in etcd."""
DEFAULT_MEMORY_BUDGET_BYTES: Final = 256 << 20
"""With this many bytes, a member fits into a container of 512 MB."""
BASE_REQUEST_TIMEOUT_SECONDS: Final = 5.0
"""How long a request may take, in seconds, excluding elections."""


@settings_section
class ServerConfig(
    MemberSettings,
    ClusteringSettings,
    SecuritySettings,
    AuthSettings,
    MonitoringSettings,
    AutopilotSettings,
    BackupSettings,
    LoggingSettings,
    TracingSettings,
    CheckAndTuningSettings,
    UnsafeSettings,
):
    """All settings of a member. They are named like the flags, with underscores.

    Durations are in seconds, except `heartbeat_interval` and `election_timeout`, which are in
    milliseconds, like their flags. To create an instance, use `kvorum._member.config.load_config`
    (for a command line) or `make_config` (in an application). They replace values that stand for
    another default, such as a quota of 0.
    """

    config_file: str = setting("", "File with the settings.", in_file=False)
    explicit: frozenset[str] = frozenset()
    """The names of the settings that the operator has given. They win over those of the cluster."""
    wal_segment_bytes: int = 0
    """The size of the log's files, or 0 for etcd's. Only ``embed.local`` changes it."""

    def __init__(self, **values: Any) -> None:
        """Set these values. All others keep their defaults, which are attributes of the class.

        Raises TypeError for an unknown setting.
        """
        for name in values:
            if name not in self.__dataclass_fields__:
                raise TypeError(f"unknown setting: {name}")
        vars(self).update(values)

    def __setattr__(self, name: str, value: object) -> NoReturn:
        raise AttributeError(f"cannot change {name}: the settings of a member are immutable")

    @property
    def tick_seconds(self) -> float:
        """The time between two raft ticks in seconds."""
        return self.heartbeat_interval / 1000

    @property
    def election_ticks(self) -> int:
        """The number of raft ticks in an election timeout."""
        return self.election_timeout // self.heartbeat_interval

    @property
    def request_timeout(self) -> float:
        """The timeout for requests, in seconds. It allows time for two elections."""
        return BASE_REQUEST_TIMEOUT_SECONDS + 2 * self.election_ticks * self.tick_seconds

    @property
    def max_message_bytes(self) -> int:
        """The maximum size of a request message, for all interfaces."""
        return self.max_request_bytes + GRPC_OVERHEAD_BYTES

    @property
    def min_memory_budget(self) -> int:
        """The smallest memory budget in bytes, which fits the largest request encoded as JSON."""
        return 64 * self.max_message_bytes

    @property
    def memory_budget(self) -> int:
        """The memory for requests and responses in progress, in bytes."""
        return self.memory_budget_bytes or max(DEFAULT_MEMORY_BUDGET_BYTES, self.min_memory_budget)

    @property
    def member_dir(self) -> str:
        return os.path.join(self.data_dir, "member")

    @property
    def snap_dir(self) -> str:
        return os.path.join(self.member_dir, "snap")

    @property
    def wal_path(self) -> str:
        """The directory of the write-ahead log: --wal-dir, or one in the data directory."""
        return self.wal_dir or os.path.join(self.member_dir, "wal")

    @property
    def is_new_cluster(self) -> bool:
        return self.initial_cluster_state == "new"

    @property
    def other_peer_urls(self) -> list[str]:
        """The peer URLs of the other initial members."""
        local_urls = set(map(str, self.initial_advertise_peer_urls))
        urls = (pair.partition("=")[2] for pair in self.initial_cluster.split(","))
        return [url for url in urls if url and url not in local_urls]

    @property
    def initial_members(self) -> dict[str, tuple[URL, ...]]:
        """The peer URLs of the initial members, by name."""
        return urls.parse_initial_cluster(self.initial_cluster)

    @property
    def local_address(self) -> str | None:
        """The local address for connections to other members. With the feature gate
        SetMemberLocalAddr, this is the first IP address that the member advertises. None lets the
        system choose."""
        if not self.feature_gates.is_enabled("SetMemberLocalAddr"):
            return None
        hosts = (url.host for url in self.initial_advertise_peer_urls)
        return next((host for host in hosts if urls.is_external_ip(host)), None)


LISTEN_TO_ADVERTISE: Final = {
    "listen_client_urls": "advertise_client_urls",
    "listen_peer_urls": "initial_advertise_peer_urls",
}
"""Maps each listen URL setting to the corresponding advertise URL setting."""

SECTIONS: Final = ServerConfig.__bases__
"""The classes with the settings, in the order of the help text."""


@cache
def all_settings() -> tuple[SettingSpec, ...]:
    """Return all settings in the order of the help text. They do not include the flags
    --config-file and --version."""
    settings = tuple(spec for section in SECTIONS for spec in list_section_settings(section))
    names = {spec.name for spec in settings}
    assert len(names) == len(settings), "two sections have the same setting"
    return settings


@cache
def get_settings_by_flag() -> dict[str, SettingSpec]:
    """Return the settings that have a flag, by name."""
    return {spec.name: spec for spec in all_settings() if spec.is_flag}


def format_single_member_cluster(name: str, peer_urls: tuple[URL, ...]) -> str:
    """Return --initial-cluster for a cluster with this one member: ``name=url`` for each URL."""
    return ",".join(f"{name or 'default'}={url}" for url in peer_urls)
