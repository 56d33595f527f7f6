"""Looks up host names and SRV records."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from kvorum._wire.net.async_lookup import resolve_host
from kvorum._wire.net.urls import URL

if TYPE_CHECKING:
    from dns.asyncresolver import Resolver


class DnsLookupError(OSError):
    """Raised when a name cannot be looked up. As in etcd, the message starts with
    ``lookup <name>``."""


class SrvRecord(NamedTuple):
    """The location of a service, from one SRV record. ``target`` ends with a dot."""

    target: str
    port: int
    priority: int = 0
    weight: int = 0

    @property
    def host(self) -> str:
        return self.target.rstrip(".")

    @property
    def address(self) -> str:
        return f"{self.host}:{self.port}"


class DnsResolver:
    """Resolves names during startup. Hosts are looked up by the system, so that /etc/hosts is
    included, and services by dnspython, using the name servers in /etc/resolv.conf."""

    def __init__(self, resolver: Resolver | None = None) -> None:
        self._resolver = resolver

    async def resolve_host(self, host: str) -> str:
        """Return the first address of a host. Raises OSError."""
        try:
            addresses = await resolve_host(host.rstrip("."), 0)
        except OSError as error:
            raise DnsLookupError(f"lookup {host}: {error.strerror or error}") from error
        return str(addresses[0][1][0])

    async def resolve_srv(self, service: str, domain: str) -> list[SrvRecord]:
        """Return the SRV records of ``_<service>._tcp.<domain>``, sorted by ascending priority
        number, then by descending weight. Raises OSError."""
        # Imported only when needed, because this takes longer than the rest of startup.
        import dns.asyncresolver
        import dns.exception
        import dns.resolver

        name = f"_{service}._tcp.{domain}"
        try:
            resolver = self._resolver or dns.asyncresolver.Resolver()
            response = await resolver.resolve(name, "SRV", search=False)
        except (dns.resolver.NXDOMAIN, dns.resolver.NoAnswer) as error:
            raise DnsLookupError(f"lookup {name}: no such host") from error
        except dns.exception.DNSException as error:
            raise DnsLookupError(f"lookup {name}: {error}") from error
        records = [SrvRecord(r.target.to_text(), r.port, r.priority, r.weight) for r in response]
        return sorted(records, key=lambda record: (record.priority, -record.weight, record))


async def discover_client_urls(
    resolver: DnsResolver, domain: str, suffix: str, *, allow_insecure: bool
) -> dict[URL, SrvRecord]:
    """Return the client URLs that a domain lists, with their records. ``allow_insecure`` includes
    those without TLS. ``suffix`` is etcd's ``--discovery-srv-name``. Raises OSError if there are
    none."""
    records_by_url: dict[URL, SrvRecord] = {}
    problems = []
    for scheme, service in (("https", "etcd-client-ssl"), ("http", "etcd-client"))[
        : 1 + allow_insecure
    ]:
        try:
            records = await resolver.resolve_srv(
                f"{service}-{suffix}" if suffix else service, domain
            )
        except OSError as error:
            problems.append(str(error))
        else:
            records_by_url |= {URL(scheme, record.address): record for record in records}
    if not records_by_url:
        raise DnsLookupError(f"dns lookup errors: {' and '.join(problems)}")
    return records_by_url
