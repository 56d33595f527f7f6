"""A DNS server for tests. It listens on a loopback UDP port, and answers queries from a table of
records."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import Any, cast

import dns.asyncresolver
import dns.flags
import dns.message
import dns.rcode
import dns.rdatatype
import dns.rrset

from kvorum._member.bootstrap.dns_resolver import DnsLookupError, DnsResolver
from kvorum._wire.net.urls import is_ip

DnsRecords = Mapping[tuple[str, str], list[str]]
"""Maps each (name, record type) pair to a list of records.

For example, ``("_etcd-server._tcp.example.", "SRV")`` could map to ``["0 0 2380 a.example."]``.
"""


def build_dns_response(packet: bytes, records: DnsRecords) -> bytes:
    query = dns.message.from_wire(packet)
    response = dns.message.make_response(query)
    response.flags |= dns.flags.AA | dns.flags.RA
    (question,) = query.question
    name, record_type = question.name.to_text(), dns.rdatatype.to_text(question.rdtype)
    values = records.get((name, record_type))
    if values is not None:
        response.answer.append(dns.rrset.from_text(name, 60, "IN", record_type, *values))
    elif all(record_name != name for record_name, _ in records):
        response.set_rcode(dns.rcode.NXDOMAIN)
    return response.to_wire()


class _DnsServerProtocol(asyncio.DatagramProtocol):
    def __init__(self, records: DnsRecords) -> None:
        self._records = records
        self._transport: asyncio.DatagramTransport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.DatagramTransport, transport)

    def datagram_received(self, data: bytes, addr: Any) -> None:
        assert self._transport is not None
        self._transport.sendto(build_dns_response(data, self._records), addr)


class LoopbackDnsResolver(DnsResolver):
    """Sends all queries, including host lookups, to the test DNS server."""

    def __init__(self, port: int) -> None:
        self._dns_client = dns.asyncresolver.Resolver(configure=False)
        self._dns_client.nameservers = ["127.0.0.1"]
        self._dns_client.port = port
        self._dns_client.lifetime = 5.0
        super().__init__(self._dns_client)

    async def resolve_host(self, host: str) -> str:
        if is_ip(host):
            return host
        try:
            answer = await self._dns_client.resolve(host, "A", search=False)
        except dns.exception.DNSException as error:
            raise DnsLookupError(f"lookup {host}: {error}") from error
        return str(answer[0].address)


@asynccontextmanager
async def run_dns_server(records: DnsRecords) -> AsyncIterator[LoopbackDnsResolver]:
    """Serve ``records``, and yield a resolver that uses this server."""
    loop = asyncio.get_running_loop()
    transport, _ = await loop.create_datagram_endpoint(
        lambda: _DnsServerProtocol(records), local_addr=("127.0.0.1", 0)
    )
    try:
        yield LoopbackDnsResolver(transport.get_extra_info("sockname")[1])
    finally:
        transport.close()
