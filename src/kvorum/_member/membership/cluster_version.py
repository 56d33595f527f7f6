"""Cluster versions, and how the leader determines the next one.

The cluster version is the lowest release among its members, without the patch number, so that all
members can support it. It only increases, unless the operator has enabled a downgrade.

    members 3.6.2, 3.7.1, 3.7.1  ->  cluster version 3.6.0; once the first is upgraded, 3.7.0
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final, NamedTuple

from kvorum.version import ETCD_VERSION, MIN_CLUSTER_VERSION

# A semantic version. Anything after the three numbers (``-rc.0``, ``+build``) is ignored.
_SEMVER_PATTERN: Final = re.compile(
    r"(\d{1,9})\.(\d{1,9})\.\d{1,9}(-[\w.-]+)?(\+[\w.-]+)?", re.ASCII
)


class Version(NamedTuple):
    """A major and a minor version number.

    As text, a version has the patch number 0 (``3.7.0``), as in etcd's log and buckets.
    """

    major: int
    minor: int

    def __str__(self) -> str:
        return f"{self.major}.{self.minor}.0"

    def previous_minor(self) -> Version:
        """Return the only version to which a cluster of this version can be downgraded."""
        return Version(self.major, self.minor - 1)


def parse_version(text: str) -> Version | None:
    """Return the version of a release such as ``3.5.1`` or ``3.7.0-rc.0``.

    Returns None for other text, such as ``not_decided`` or "".
    """
    match = _SEMVER_PATTERN.fullmatch(text)
    return Version(int(match[1]), int(match[2])) if match else None


def _parse_required_version(text: str) -> Version:
    version = parse_version(text)
    assert version is not None, text
    return version


MAX_SUPPORTED_VERSION: Final = _parse_required_version(ETCD_VERSION)
"""The newest cluster version that this member supports."""
MIN_SUPPORTED_VERSION: Final = _parse_required_version(MIN_CLUSTER_VERSION)
"""The first version of a cluster if some of its members did not respond."""


class InvalidDowngradeError(Exception):
    """Raised when the cluster cannot be downgraded to the requested version.

    It can only be downgraded by one minor version at a time, and all members must have the same
    one.
    """


def decide_cluster_version(
    current: Version | None, servers: Iterable[Version | None], target: Version | None
) -> Version | None:
    """Return the next cluster version, or None if it should not change.

    Args:
        current: the cluster version, or None if it has not been set yet.
        servers: the releases of all members, with None for those that did not respond.
        target: the target of the current downgrade, or None if there is none.

    Raises InvalidDowngradeError if the target is not the version just below.
    """
    versions = list(servers)
    reported = [version for version in versions if version is not None]
    # A member that does not respond may be older than all others.
    lowest = min(reported) if reported and len(reported) == len(versions) else None
    # A new cluster starts with a version that every member supports.
    if current is None:
        return MIN_SUPPORTED_VERSION if lowest is None else lowest
    if lowest is None:
        return None
    if target is not None:
        return _decide_downgrade_version(current, lowest, target)
    return lowest if current < lowest and current.major == lowest.major else None


def _decide_downgrade_version(current: Version, lowest: Version, target: Version) -> Version | None:
    """Return the next version in a downgrade, or None if it is complete."""
    if target == current:
        return None
    if target != current.previous_minor() or target != lowest.previous_minor():
        raise InvalidDowngradeError(
            f"cannot downgrade to {target} from cluster version {current} with members at {lowest}"
        )
    return target
