"""Compares lists of URLs by the hosts and ports that they refer to.

One list may contain the name of a host, and the other its address. In that case, DNS is queried.
Failed lookups are retried for a while, because a member is often started before DNS knows its
name.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from typing import Final

from kvorum._common.log import get_logger
from kvorum._member.bootstrap.dns_resolver import DnsResolver
from kvorum._wire.net.urls import URL, parse_ip, parse_url

RESOLVE_TIMEOUT_SECONDS: Final = 30.0
"""Seconds after which failed lookups are no longer retried. This limit is shared by all names."""

RETRY_INTERVAL_SECONDS: Final = 1.0
"""Seconds between two lookups of the same name."""

lg = get_logger()


def format_quoted_list(texts: Iterable[str]) -> str:
    """Return a list of strings in the format of etcd's messages."""
    return "[" + " ".join(f'"{text}"' for text in texts) + "]"


class UrlListComparator:
    """Compares lists of URLs. All comparisons share one time limit, which is ``timeout`` seconds
    from now, and a cache of addresses. A failed lookup is retried every ``interval`` seconds."""

    def __init__(
        self,
        resolver: DnsResolver,
        *,
        timeout: float = RESOLVE_TIMEOUT_SECONDS,
        interval: float = RETRY_INTERVAL_SECONDS,
    ) -> None:
        self._resolver = resolver
        self._interval = interval
        self._deadline = asyncio.get_running_loop().time() + timeout
        self._address_cache: dict[str, str] = {}  # addresses by host name

    async def describe_mismatch(self, left: Sequence[str], right: Sequence[str]) -> str:
        """Return an empty string if both lists refer to the same endpoints, in any order.
        Otherwise, return the difference, in etcd's words."""
        if len(left) != len(right):
            return f"len({format_quoted_list(left)}) != len({format_quoted_list(right)})"
        if urls_equal_without_dns(left, right):
            return ""
        try:
            resolved = [[await self._resolve_url(url) for url in urls] for urls in (left, right)]
        except OSError as error:
            return str(error)
        # Sorted after the lookup, because names and addresses sort differently.
        for left_url, right_url in zip(*map(sorted, resolved), strict=True):
            if left_url != right_url:
                return f'resolved urls: "{left_url}" != "{right_url}"'
        return ""

    async def _resolve_url(self, text: str) -> str:
        """Return the URL with an address instead of the host's name. Raises OSError."""
        try:
            url = parse_url(text)
        except ValueError as error:
            raise OSError(str(error)) from error
        # As in etcd, localhost is never looked up.
        if url.is_unix or url.host == "localhost" or parse_ip(url.host):
            return str(_normalize_parsed_url(url))
        try:
            address = self._address_cache.get(url.host) or await self._resolve_host_with_retries(
                url
            )
        except OSError as error:
            raise OSError(f'failed to resolve "{url}" ({error})') from error
        self._address_cache[url.host] = address
        return str(_normalize_parsed_url(url._replace(netloc=_join_host_port(address, url.port))))

    async def _resolve_host_with_retries(self, url: URL) -> str:
        loop = asyncio.get_running_loop()
        while True:
            try:
                address = await self._resolver.resolve_host(url.host)
            except OSError as error:
                lg.warn("failed to resolve URL Host", url=str(url), host=url.host, error=error)
                # There is no time for another attempt.
                if loop.time() + self._interval > self._deadline:
                    raise
                # For example, in Kubernetes, a pod gets its DNS name a few seconds after it has
                # started.
                await asyncio.sleep(self._interval)
            else:
                lg.info("resolved URL Host", url=str(url), host=url.host, resolved_addr=address)
                return address


def urls_equal_without_dns(left: Iterable[str], right: Iterable[str]) -> bool:
    """Whether the lists are equal without querying DNS. The order of the URLs and the spelling of
    addresses do not matter."""
    return sorted(map(normalize_url, left)) == sorted(map(normalize_url, right))


def normalize_url(text: str) -> str:
    """Return the URL with its host in lower case, or its address in the standard format. Malformed
    URLs are returned unchanged, because etcd accepts them into the member list."""
    try:
        return str(_normalize_parsed_url(parse_url(text)))
    except ValueError:
        return text


def _normalize_parsed_url(url: URL) -> URL:
    """See `normalize_url`. For example, ``[0:0::1]`` becomes ``[::1]``, and ``[::ffff:10.0.0.1]``
    becomes ``10.0.0.1``."""
    if url.is_unix:
        return url
    ip = parse_ip(url.host)
    host = str(ip) if ip else url.host.lower()
    return url._replace(netloc=_join_host_port(host, url.port))


def _join_host_port(host: str, port: int) -> str:
    # An IPv6 address needs brackets. Otherwise, its end would look like a port.
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
