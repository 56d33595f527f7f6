"""Feature gates, which enable or disable alpha and beta features (``--feature-gates``)."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

from kvorum._common.gocompat.numbers import parse_bool


class FeatureGate(NamedTuple):
    """An etcd feature gate. ``stage`` is ALPHA or BETA; ``description`` appears in the help
    text."""

    name: str
    stage: str
    description: str

    @property
    def default(self) -> bool:
        """Whether the feature is enabled by default, as BETA features are. AllAlpha and AllBeta are
        not."""
        return self.stage == "BETA" and self.name not in _STAGE_SWITCHES


FEATURE_GATES: Final[Mapping[str, FeatureGate]] = {
    gate.name: gate
    for gate in (
        FeatureGate("AllAlpha", "ALPHA", "all alpha features that are not set by name"),
        FeatureGate("AllBeta", "BETA", "all beta features that are not set by name"),
        FeatureGate("CompactHashCheck", "ALPHA", "compare the members' hashes after compactions"),
        FeatureGate("FastLeaseKeepAlive", "BETA", "renew known leases without waiting"),
        FeatureGate("InitialCorruptCheck", "ALPHA", "compare data with other members at startup"),
        FeatureGate(
            "LeaseCheckpoint", "ALPHA", "use etcd's lease checkpoints; if unset, Kvorum's own"
        ),
        FeatureGate("LeaseCheckpointPersist", "ALPHA", "store the remaining lease times on disk"),
        FeatureGate("PriorityRequest", "ALPHA", "has no effect in Kvorum"),
        FeatureGate("SetMemberLocalAddr", "ALPHA", "connect to members from a fixed local address"),
        FeatureGate("StopGRPCServiceOnDefrag", "ALPHA", "has no effect in Kvorum"),
        FeatureGate("TxnModeWriteWithSharedBuffer", "BETA", "has no effect in Kvorum"),
    )
}
"""All gates by name."""

_STAGE_SWITCHES: Final = {"AllAlpha": "ALPHA", "AllBeta": "BETA"}
"""Each of these sets all gates of one stage that are not set by name."""


@dataclass(frozen=True, slots=True)
class FeatureGates:
    """The state of all feature gates. ``overrides`` contains those that were set by name.

    Example: ``AllAlpha=true,LeaseCheckpoint=false`` enables all ALPHA gates except LeaseCheckpoint.
    """

    overrides: Mapping[str, bool]

    def is_enabled(self, name: str) -> bool:
        """Whether a feature is enabled. Raises KeyError for a gate that does not exist."""
        explicit = self.get_explicit_value(name)
        return FEATURE_GATES[name].default if explicit is None else explicit

    def get_explicit_value(self, name: str) -> bool | None:
        """Return what was set for a gate, by its name or by its stage, or None if nothing was."""
        if name in self.overrides:
            return self.overrides[name]
        gate = FEATURE_GATES[name]
        switch = next((s for s, stage in _STAGE_SWITCHES.items() if stage == gate.stage), "")
        if name not in _STAGE_SWITCHES and switch in self.overrides:
            return self.overrides[switch]
        return None

    def __str__(self) -> str:
        return ",".join(f"{name}={str(on).lower()}" for name, on in sorted(self.overrides.items()))


DEFAULT_GATES: Final = FeatureGates({})
"""All gates in their default state."""


def parse_feature_gates(text: str) -> FeatureGates:
    """Parse ``Name=bool,...``. Raises ValueError for an unknown name or a value that is not
    a boolean."""
    overrides = {}
    for entry in filter(None, text.split(",")):
        name, equals, value = (part.strip() for part in entry.partition("="))
        if not equals:
            raise ValueError(f"missing bool value for {name}")
        if name not in FEATURE_GATES:
            raise ValueError(
                f"unrecognized feature gate: {name} (one of {', '.join(FEATURE_GATES)})"
            )
        try:
            overrides[name] = parse_bool(value)
        except ValueError as error:
            raise ValueError(f"invalid value of {name}={value}: {error}") from None
    return FeatureGates(overrides)
