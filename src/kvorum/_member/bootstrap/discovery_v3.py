"""Gets the members of a new cluster from a discovery service (``--discovery-token`` and
``--discovery-endpoints``).

The service is another cluster of etcd or Kvorum that is already running. Each new member registers
there, and waits until all others have registered.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import aclosing
from dataclasses import dataclass
from typing import Final, TypeVar

from kvorum._common.backoff import Backoff
from kvorum._common.errors import AuthFailed
from kvorum._common.key_ranges import get_prefix_range_end
from kvorum._common.log import get_logger
from kvorum._common.types import MemberID, Revision
from kvorum._member.bootstrap.discovery_client import DiscoveryClient, DiscoveryConfigError
from kvorum._member.bootstrap.discovery_registry import (
    DiscoveredMemberList,
    DiscoveryRegistryError,
    parse_cluster_size,
)
from kvorum._member.config import ServerConfig
from kvorum._member.server.errors import DiscoveryError
from kvorum._wire.http2.core import RpcError
from kvorum.client.errors import Error

MIN_BACKOFF_SECONDS: Final = 2.0
MAX_BACKOFF_SECONDS: Final = 256.0

T = TypeVar("T")

lg = get_logger()


async def register_and_wait_for_peers(
    config: ServerConfig, member: MemberID, registration: str
) -> str:
    """Register this member as ``registration``, in the format ``name=url``. Return the
    registrations of all members, separated by commas.

    Wait without a time limit until all members have registered. If the service does not respond,
    retry after a growing delay.

    Raises:
        DiscoveryError: the service refuses the request or does not know the token, or the cluster
            is complete.
    """
    try:
        client = DiscoveryClient(config)
    except DiscoveryConfigError as error:
        raise DiscoveryError(str(error)) from None
    try:
        initial_cluster = await _DiscoverySession(client, config, member).register_and_wait(
            registration
        )
    except (DiscoveryRegistryError, Error) as error:
        # The token and the endpoints in the log line show the operator which service was used.
        lg.error("discovery failed to join cluster", **_discovery_log_fields(config), error=error)
        raise DiscoveryError(f"failed to join discovery cluster ({error})") from None
    finally:
        await client.close()
    lg.info(
        "discovery joined cluster successfully",
        **_discovery_log_fields(config),
        cluster=initial_cluster,
    )
    return initial_cluster


def _discovery_log_fields(config: ServerConfig) -> dict[str, str]:
    return {
        "discovery_token": config.discovery_token,
        "discovery_endpoints": ",".join(config.discovery_endpoints),
    }


@dataclass(eq=False, repr=False)
class _DiscoverySession:
    """Registers one member, and waits until the cluster is complete."""

    client: DiscoveryClient
    config: ServerConfig
    member: MemberID

    def __post_init__(self) -> None:
        self._registry = DiscoveredMemberList(self.config.discovery_token)
        self._backoff = Backoff(MIN_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS)

    async def register_and_wait(self, registration: str) -> str:
        """Return the registrations of all members. Raises DiscoveryRegistryError."""
        registry = self._registry
        # First check whether the cluster is full, because a member that is too late must not leave
        # a key behind.
        await self._call_with_retries("cluster status check", self._load_registry)
        key = registry.member_key(self.member)
        await self._call_with_retries(
            "register member itself", lambda: self.client.put(key, registration.encode())
        )
        lg.info(
            "register member itself successfully",
            member_key=key.decode("utf-8", "replace"),
            member_info=registration,
        )
        # Check again, because other members may have registered since the first check, and taken
        # the last slots.
        size, revision = await self._call_with_retries("cluster status check", self._load_registry)
        while len(registry) < size:
            lg.info(
                "waiting for peers from discovery service",
                cluster_size=size,
                found_peers=len(registry),
            )
            try:
                await self._wait_for_peers(size, revision)
            except (Error, RpcError) as error:
                await self._back_off("watch for peers", error)
                size, revision = await self._call_with_retries(
                    "cluster status check", self._load_registry
                )
        lg.info("found all needed peers from discovery service", cluster_size=size)
        return registry.format_initial_cluster(size)

    async def _load_registry(self) -> tuple[int, Revision]:
        """Read which members have registered. Return the size of the cluster, and the service's
        revision at which the members were read, after which a watch must start. Raise
        DiscoveryRegistryError if the size is missing or invalid, or if the cluster is complete
        without this member."""
        registry = self._registry
        # The operator wrote the size there before starting the first member.
        size_response = await self.client.range(registry.size_key)
        size = parse_cluster_size(size_response.kvs[0].value if size_response.kvs else None)
        members_response = await self.client.range(
            registry.members_key, get_prefix_range_end(registry.members_key)
        )
        # The watch that follows starts after this read, so no member is missed or counted twice.
        registry.clear()
        for kv in members_response.kvs:
            self._add_peer(kv.key, kv.value, kv.create_revision)
        registry.check_not_full(self.member, size)
        return size, Revision(members_response.header.revision)

    async def _wait_for_peers(self, size: int, revision: Revision) -> None:
        """Add the members that register after ``revision``, until there are ``size``. Raise
        RpcError, or DiscoveryRegistryError if the service ends the watch."""
        key = self._registry.members_key
        async with aclosing(
            self.client.watch(key, get_prefix_range_end(key), revision + 1)
        ) as events:
            async for event in events:
                self._add_peer(event.kv.key, event.kv.value, event.kv.create_revision)
                if len(self._registry) >= size:
                    return
        # A watch never ends normally, so there is a problem with the service.
        raise DiscoveryRegistryError("the discovery service ended the watch")

    def _add_peer(self, key: bytes, value: bytes, create_revision: int) -> None:
        problem = self._registry.add_member(key, value, create_revision)
        fields = {
            "member_key": key.decode("utf-8", "replace"),
            "member_info": value.decode("utf-8", "replace"),
        }
        if problem:
            lg.warn(problem, **fields)
        else:
            lg.info("found peer from discovery service", **fields)

    async def _call_with_retries(self, step: str, operation: Callable[[], Awaitable[T]]) -> T:
        """Call ``operation`` until the service responds, and return the result."""
        while True:
            try:
                result = await operation()
            except Error as error:
                if error.message == AuthFailed.message:
                    raise  # retrying does not help with a wrong password
                await self._back_off(step, error)
            else:
                self._backoff.reset()
                return result

    async def _back_off(self, step: str, error: Exception) -> None:
        # Wait longer after each failure, because a whole cluster may be waiting for the same
        # service.
        delay = self._backoff.next_delay()
        lg.warn(
            "retry connecting to discovery service", reason=step, backoff=delay, error=str(error)
        )
        await asyncio.sleep(delay)
