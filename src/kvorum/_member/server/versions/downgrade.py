"""Downgrades the cluster to the previous minor version.

The operator enables the downgrade. The leader then lowers the cluster version, and every member
lowers its storage version. After that, the operator replaces the members one by one with members of
the older release. Once all have been replaced, the leader ends the downgrade.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from kvorum._common import errors
from kvorum._common.errors import EtcdError
from kvorum._common.log import get_logger
from kvorum._member.membership import RaftCluster, Version, parse_version
from kvorum._member.server.consensus.awaitable_requests import propose_and_wait, wait_for_read_index
from kvorum._member.server.consensus.linearizable_reads import LinearizableReadQueue
from kvorum._member.server.consensus.proposer import Proposer
from kvorum._member.server.versions.cluster_version import MemberVersionFetcher
from kvorum._wire.pb import membershippb

lg = get_logger()


def parse_target_version(text: str) -> Version:
    """Parse a version that an operator writes as ``3.6`` or ``3.6.0``.

    Raises:
        errors.WrongDowngradeVersionFormat: the text has a different format.
    """
    version = parse_version(text) or parse_version(text + ".0")
    if version is None:
        raise errors.WrongDowngradeVersionFormat
    return version


@dataclass(eq=False, repr=False, kw_only=True)
class DowngradeManager:
    """Starts and ends downgrades, on any member. The methods raise `EtcdError`."""

    cluster: RaftCluster
    proposer: Proposer
    reads: LinearizableReadQueue
    member_versions: MemberVersionFetcher

    _checking = False  # whether a call of `finish_if_complete` is in progress

    async def validate(self, target: str) -> str:
        """Check whether the cluster can be downgraded to ``target``. Return its current version.

        Raises:
            errors.WrongDowngradeVersionFormat, errors.ClusterVersionUnavailable,
                errors.InvalidDowngradeTargetVersion, errors.DowngradeInProcess: it cannot be
                downgraded.
        """
        target_version = parse_target_version(target)
        current = self.cluster.version
        if not current:
            raise errors.ClusterVersionUnavailable
        await self._validate_target(target_version)
        return current

    async def _validate_target(self, target: Version) -> None:
        # Another member may have just started a downgrade.
        await wait_for_read_index(self.reads)
        current = parse_version(self.cluster.version)
        if current is None:
            raise errors.ClusterVersionUnavailable
        if target != current.previous_minor():
            raise errors.InvalidDowngradeTargetVersion
        if self.cluster.downgrade_target:
            raise errors.DowngradeInProcess

    async def enable(self, target: str) -> str:
        """Start a downgrade. Return the cluster version, which the leader will lower later. Raises
        the same errors as `validate`."""
        try:
            target_version = parse_target_version(target)
            await self._validate_target(target_version)
        except EtcdError as error:
            lg.warn("reject downgrade request", error=str(error))
            raise
        # This goes through the log, so that every member knows about it, and a new leader continues
        # it.
        await self._propose_downgrade_info(enabled=True, ver=str(target_version))
        return self.cluster.version

    async def cancel(self) -> str:
        """End the downgrade. Return the cluster version. As in etcd, it is not an error if there is
        no downgrade: this is only logged."""
        try:
            await self._cancel()
        except EtcdError as error:
            lg.warn("failed to cancel downgrade", error=str(error))
        return self.cluster.version

    async def _cancel(self) -> None:
        await wait_for_read_index(self.reads)
        if not self.cluster.downgrade_target:
            raise errors.NoInflightDowngrade
        await self._propose_downgrade_info(enabled=False)

    async def _propose_downgrade_info(self, **fields: Any) -> None:
        request = membershippb.DowngradeInfoSetRequest(**fields)
        await propose_and_wait(self.proposer, "downgrade_info_set", request)

    async def finish_if_complete(self) -> None:
        """End the downgrade if every member runs the target's release. The leader calls this
        periodically. It does nothing while an earlier call is in progress."""
        target = parse_version(self.cluster.downgrade_target)
        if target is None or self._checking:
            return
        # The members are queried over HTTP, which may take longer than the interval between two
        # checks.
        self._checking = True
        try:
            if await self._all_members_have_version(target):
                lg.info("the cluster has been downgraded", cluster_version=str(target))
                await self.cancel()
        finally:
            self._checking = False

    async def _all_members_have_version(self, target: Version) -> bool:
        """Whether every member has responded, and runs the release of ``target``."""
        for member, release in (await self.member_versions.fetch_all()).items():
            # The patch number does not matter: 3.6.1 and 3.6.4 both satisfy a downgrade to 3.6.
            version = parse_version(release or "")
            # This includes members that do not respond, because they may still run the newer
            # release.
            if version != target:
                lg.warn(
                    "remotes server has mismatching etcd version",
                    remote_member_id=f"{member:x}",
                    current_server_version=release or "unknown",
                    target_version=str(target),
                )
                return False
        return True
