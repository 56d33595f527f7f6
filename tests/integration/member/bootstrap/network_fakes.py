"""A fake DNS resolver and a fake peer HTTP client for the bootstrap tests."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from typing import Any

from kvorum._member.bootstrap.dns_resolver import DnsLookupError, SrvRecord
from kvorum._member.membership import ClusterMember
from kvorum._member.peer.http_client import HttpClient, HttpClientResponse


class FakeResolver:
    """Resolves host names from a table and records the lookups.

    If a host maps to a list of addresses, each lookup returns the next address in the list.
    """

    def __init__(
        self,
        hosts: Mapping[str, str | list[str]] | None = None,
        services: Mapping[str, list[SrvRecord]] | None = None,
    ) -> None:
        self.hosts = dict(hosts or {})
        self.srv_records = dict(services or {})
        self.lookups: list[str] = []

    async def resolve_host(self, host: str) -> str:
        self.lookups.append(host)
        address = self.hosts.get(host.rstrip("."), "")
        if isinstance(address, list):
            address = address.pop(0)
        if not address:
            raise DnsLookupError(f"lookup {host}: no such host")
        return address

    async def resolve_srv(self, service: str, domain: str) -> list[SrvRecord]:
        name = f"_{service}._tcp.{domain}"
        if name not in self.srv_records:
            raise DnsLookupError(f"lookup {name}: no such host")
        return self.srv_records[name]


class FakeHttpClient(HttpClient):
    """Serves GET requests from a table keyed by ``url + path``. Any other request fails with
    "connection refused"."""

    def __init__(self, responses: Mapping[str, HttpClientResponse] | None = None) -> None:
        self.responses = dict(responses or {})
        self.requests: list[tuple[str, float]] = []

    async def wait_for_dns(self, urls: Iterable[str]) -> None:
        """Do nothing, because the names are not real."""

    async def request(self, method: str, url: str, path: str, **options: Any) -> HttpClientResponse:
        assert method == "GET"
        self.requests.append((url + path, options["timeout"]))
        response = self.responses.get(url + path)
        if response is None:
            raise ConnectionRefusedError(111, "Connection refused")
        return response


def make_response(body: str | bytes, *, cluster: str = "", status: int = 200) -> HttpClientResponse:
    headers = {"x-etcd-cluster-id": cluster} if cluster else {}
    return HttpClientResponse(status, headers, body.encode() if isinstance(body, str) else body)


def make_members_response(*members: ClusterMember, cluster: str = "abc") -> HttpClientResponse:
    body = b"[" + b",".join(member.to_json() for member in members) + b"]\n"
    return make_response(body, cluster=cluster)


def make_version_response(cluster: str, server: str = "3.7.1") -> HttpClientResponse:
    return make_response(json.dumps({"etcdserver": server, "etcdcluster": cluster}))
