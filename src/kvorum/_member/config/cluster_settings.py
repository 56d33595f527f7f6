"""The settings that belong to a cluster instead of a member, and how they are stored. No I/O.

Each value is the name of a role, such as ``kvorum-config:log-level:3:debug``. Only root can change
roles, even while the database is full. Backups contain them, and etcd members store them without
needing to understand them.

Of several roles for one setting, the one with the highest version applies, so adding a role changes
the setting in one step. An empty value stands for the default. Version 0 is for the initial values,
which several machines may propose. Among equal versions, the lowest value applies, so that the
initial quota fits the smallest disk.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Final, NamedTuple

from kvorum._common.gocompat import durations
from kvorum._common.reserved_names import SETTING_ROLE_PREFIX
from kvorum._member.config.server_config import ServerConfig

QUOTA: Final = "quota-backend-bytes"
RETENTION: Final = "auto-compaction-retention"
LOG_LEVEL: Final = "log-level"
DEFAULTS: Final = {
    QUOTA: str(ServerConfig.quota_backend_bytes),
    RETENTION: ServerConfig.auto_compaction_retention,
    LOG_LEVEL: ServerConfig.log_level,
}

INITIAL_RETENTION: Final = "1h"
"""For the stores and clusters that Kvorum sets up."""
LOG_LEVELS: Final = ("debug", "info", "warn", "error")
_SIZE_PATTERN: Final = re.compile(r"(\d{1,15}(?:\.\d{1,3})?) ?(?:([kmgt])(i?)b?|b)?", re.I | re.A)
QUOTA_RANGE: Final = range(1 << 20, 1 << 50)
"""A lower number is probably a size whose unit is missing."""
_ROLE_PATTERN: Final = re.compile(rf"{SETTING_ROLE_PREFIX}([a-z-]+):(\d{{1,18}}):(.{{0,40}})", re.A)


def parse_quota(text: str) -> int:
    """Return the bytes in a size such as ``4GiB`` or ``500MB``. Raises ValueError."""
    if match := _SIZE_PATTERN.fullmatch(text):
        exponent = " kmgt".index((match[2] or " ").lower())
        size = int(float(match[1]) * (1024 if match[3] else 1000) ** exponent)
        if size in QUOTA_RANGE:
            return size
    raise ValueError("expected a size of at least 1MiB, such as 4GiB")


def parse_retention(text: str) -> float:
    """Return the seconds in a duration such as ``30m``. As with etcd's flag, a number without a
    unit means hours, and 0 disables automatic compaction. Raises ValueError."""
    try:
        nanoseconds = durations.parse_duration(f"{text}h" if text.isdecimal() else text)
    except ValueError:
        nanoseconds = -1
    if nanoseconds and nanoseconds < durations.SECOND:
        raise ValueError("expected a duration of at least 1s, such as 30m, or 0 to keep everything")
    return nanoseconds / durations.SECOND


def _parse_log_level(text: str) -> int:
    if text not in LOG_LEVELS:
        raise ValueError(f"expected one of {', '.join(LOG_LEVELS)}")
    return LOG_LEVELS.index(text)


_PARSERS: Final[Mapping[str, Callable[[str], float]]] = {
    QUOTA: parse_quota,
    RETENTION: parse_retention,
    LOG_LEVEL: _parse_log_level,
}
NAMES: Final = tuple(_PARSERS)


class StoredSetting(NamedTuple):
    """One value of a setting."""

    name: str
    version: int
    value: str

    @property
    def role(self) -> str:
        return f"{SETTING_ROLE_PREFIX}{self.name}:{self.version}:{self.value}"

    @property
    def rank(self) -> tuple[int, float, str]:
        """The value with the highest rank applies."""
        return self.version, -_PARSERS[self.name](self.value) if self.value else 0, self.value


def find_overrides(flags: Collection[str]) -> set[str]:
    """Return the settings that a member ignores, because an operator has given it these flags."""
    # The cluster's retention is always a duration.
    return {*flags, *([RETENTION] if "auto-compaction-mode" in flags else [])}.intersection(NAMES)


def check_name(name: str) -> None:
    """Raise ValueError unless the cluster has this setting."""
    if name not in NAMES:
        raise ValueError(f'unknown setting "{name}": expected one of {", ".join(NAMES)}')


def check_value(name: str, value: str) -> None:
    """Raise ValueError unless this is a valid value for a setting of the cluster."""
    check_name(name)
    try:
        _PARSERS[name](value)
    except ValueError as error:
        raise ValueError(f'invalid value "{value}" for {name}: {error}') from None


def parse_role(role: str) -> StoredSetting:
    """Return the setting that a role stores. Raises ValueError if it is not a valid one."""
    match = _ROLE_PATTERN.fullmatch(role)
    if match is None or match[2] != str(int(match[2])):
        raise ValueError(f"roles that start with {SETTING_ROLE_PREFIX} are for `kvorumctl config`")
    check_name(match[1])
    if match[3]:
        check_value(match[1], match[3])
    return StoredSetting(match[1], int(match[2]), match[3])


def list_stored(roles: Iterable[str]) -> list[StoredSetting]:
    """Return the settings among these roles, lowest rank first. Invalid ones, which can be added
    through an etcd member, are left out."""
    stored = []
    for role in roles:
        if role.startswith(SETTING_ROLE_PREFIX):
            try:
                stored.append(parse_role(role))
            except ValueError:
                continue
    return sorted(stored, key=lambda setting: setting.rank)


def get_values(roles: Iterable[str]) -> dict[str, str]:
    """Return the values that apply, by name. Settings that have their default are left out."""
    values = {setting.name: setting.value for setting in list_stored(roles)}
    return {name: value for name, value in values.items() if value}
