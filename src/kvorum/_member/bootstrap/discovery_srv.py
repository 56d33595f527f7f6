"""Gets the members of a new cluster from DNS (``--discovery-srv``).

Each SRV record of ``_etcd-server-ssl._tcp`` and ``_etcd-server._tcp`` represents a member, but does
not contain its name. So this member's own record gets the ``--name``, and the others get numbers,
as in etcd.
"""

from __future__ import annotations

import itertools

from kvorum._common.log import get_logger
from kvorum._member.bootstrap.dns_resolver import DnsResolver, SrvRecord
from kvorum._member.config import ServerConfig
from kvorum._member.server.errors import BadInitialClusterError
from kvorum._wire.net.urls import URL, urls_to_strings

lg = get_logger()


async def discover_members_by_srv(config: ServerConfig, resolver: DnsResolver) -> str:
    """Return the members in the format ``name=url,name=url``.

    Raises:
        BadInitialClusterError: there are no usable records, or none of them is this member's.
    """
    collector = _SrvMemberCollector(config, resolver)
    try:
        await collector.resolve_local_urls()
    except OSError as error:
        raise BadInitialClusterError(f"error setting up initial cluster: {error}") from None
    problems = []
    suffix = f"-{config.discovery_srv_name}" if config.discovery_srv_name else ""
    for scheme, service in (("https", "etcd-server-ssl"), ("http", "etcd-server")):
        problem = await collector.query_service(scheme, service + suffix)
        if problem:
            problems.append(problem)
    # One kind of record is enough. For example, a cluster without TLS has only one kind.
    if problems:
        lg.warn("failed to resolve during SRV discovery", error="; ".join(problems))
    if not collector.members:
        raise BadInitialClusterError(f"error setting up initial cluster: {'; '.join(problems)}")
    for member in collector.members:
        lg.info("got bootstrap from DNS for etcd-server", node=member)
    # Without its own record, the other members would not expect this one.
    if not collector.found_local:
        raise BadInitialClusterError(
            "error setting up initial cluster: cannot find local etcd member"
            f' "{config.name}" in SRV records'
        )
    return ",".join(collector.members)


class _SrvMemberCollector:
    """Collects the members from both kinds of records in ``members``, as ``name=url``."""

    def __init__(self, config: ServerConfig, resolver: DnsResolver) -> None:
        self.members: list[str] = []
        self.found_local = False
        self._config = config
        self._resolver = resolver
        self._name_counter = itertools.count()
        # This member's peer URLs, by address and port.
        self._local_urls: dict[tuple[str, int], URL] = {}

    async def query_service(self, scheme: str, service: str) -> str:
        """Add the members that an SRV service lists, with the scheme of their URLs. Return an empty
        string, or the reason why there are none."""
        config = self._config
        members: list[str] = []
        problem = ""
        try:
            records = await self._resolver.resolve_srv(service, config.discovery_srv)
        except OSError as error:
            problem = str(error)
        else:
            members, problem = await self._members_from_records(scheme, service, records)
        self.members += members
        # etcd logs one line for each kind, whether it found anything or not.
        lg.info(
            f"get cluster for {service} SRV",
            service_scheme=scheme,
            service_name=service,
            server_name=config.name,
            discovery_srv=config.discovery_srv,
            advertise_peer_urls=urls_to_strings(config.initial_advertise_peer_urls),
            found_cluster=members,
            error=problem or None,
        )
        if members:
            return ""
        return f"error querying DNS SRV records for _{service} {problem or 'no records'}"

    async def resolve_local_urls(self) -> None:
        """Look up the addresses of this member's peer URLs, which identify its own record. Raises
        OSError."""
        for url in self._config.initial_advertise_peer_urls:
            if not url.is_unix:
                self._local_urls[await self._resolver.resolve_host(url.host), url.port] = url

    async def _members_from_records(
        self, scheme: str, service: str, records: list[SrvRecord]
    ) -> tuple[list[str], str]:
        """Return the members of some records, as ``name=url``, and the last problem with a record,
        or an empty string."""
        members = []
        problem = ""
        for record in records:
            try:
                address = await self._resolver.resolve_host(record.target)
            except OSError as error:
                # One name that DNS does not know yet must not hide the other members.
                problem = str(error)
                continue
            url = f"{scheme}://{record.target.rstrip('.')}:{record.port}"
            local_url = self._local_urls.get((address, record.port))
            # Otherwise, the other members would try to connect to this one with TLS where it does
            # not use TLS, or vice versa.
            if local_url is not None and local_url.scheme != scheme:
                problem = (
                    f"bootstrap at {url} from DNS for {service} has scheme mismatch with"
                    f" expected peer {local_url}"
                )
                continue
            # The members still agree on the cluster, because names are not part of the ids.
            name = str(next(self._name_counter)) if local_url is None else self._config.name
            self.found_local = self.found_local or local_url is not None
            members.append(f"{name}={url}")
        return members, problem
