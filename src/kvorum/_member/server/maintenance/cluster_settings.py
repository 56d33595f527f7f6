"""Puts the cluster's settings (`kvorum._member.config.cluster_settings`) into effect on this
member."""

from __future__ import annotations

from dataclasses import dataclass

from kvorum._common import log
from kvorum._member.auth import AuthStore
from kvorum._member.config import ServerConfig, cluster_settings, parse_compaction_retention
from kvorum._member.config.cluster_settings import LOG_LEVEL, QUOTA
from kvorum._member.server.consensus.applied_feed import AppliedBatch
from kvorum._member.server.kv.quota import BackendQuota
from kvorum._member.server.maintenance.autocompact import AutoCompactor

lg = log.get_logger()


@dataclass(eq=False, repr=False)
class SettingsSubscriber:
    """A subscriber of applied batches. A flag of this member wins over the cluster's value."""

    config: ServerConfig
    auth: AuthStore
    quota: BackendQuota
    compactor: AutoCompactor

    def __post_init__(self) -> None:
        self._values: dict[str, str] = {}
        self._flags = cluster_settings.find_overrides(self.config.explicit)

    def start(self) -> None:
        self.compactor.set_retention(parse_compaction_retention(self.config))
        self.reload_state()

    def on_applied(self, batch: AppliedBatch) -> None:
        if "auth_role_add" in batch.counts or "auth_role_delete" in batch.counts:
            self.reload_state()

    def reload_state(self) -> None:
        previous, self._values = self._values, cluster_settings.get_values(self.auth.role_names)
        for name in cluster_settings.NAMES:
            value = self._values.get(name, "")
            if value == previous.get(name, ""):
                continue
            if name in self._flags:
                lg.info("ignored a setting of the cluster, because of a flag", name=name)
            else:
                lg.info("using a setting of the cluster", name=name, value=value or "default")
                self._apply(name, value or cluster_settings.DEFAULTS[name])

    def _apply(self, name: str, value: str) -> None:
        if name == QUOTA:
            self.quota.set_limit(cluster_settings.parse_quota(value))
        elif name == LOG_LEVEL:
            log.set_log_level(value)
        else:
            self.compactor.set_retention(cluster_settings.parse_retention(value))
