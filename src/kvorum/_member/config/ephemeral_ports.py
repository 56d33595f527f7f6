"""Replaces port 0 (any free port) in the settings with the port that was actually bound."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any

from kvorum._member.config.server_config import (
    LISTEN_TO_ADVERTISE,
    ServerConfig,
    format_single_member_cluster,
)
from kvorum._wire.net.urls import URL


def with_bound_ports(config: ServerConfig, bound_urls: Mapping[str, Iterable[URL]]) -> ServerConfig:
    """Return the settings with the URLs on which the member actually listens. The keys of
    ``bound_urls`` are attributes of `ServerConfig`. An advertised URL with port 0 gets the port of
    its listener."""
    changes: dict[str, Any] = {name: tuple(urls) for name, urls in bound_urls.items()}
    for listen, advertise in LISTEN_TO_ADVERTISE.items():
        pairs = zip(getattr(config, listen), changes[listen], strict=True)
        ports = {url.host: bound.port for url, bound in pairs if url.is_any_port}
        changes[advertise] = _replace_zero_ports(getattr(config, advertise), ports)
    # Do not change any other list: all members must have the same one, because they compute the
    # members' ids from it.
    if config.initial_cluster == format_single_member_cluster(
        config.name, config.initial_advertise_peer_urls
    ):
        advertised = changes["initial_advertise_peer_urls"]
        changes["initial_cluster"] = format_single_member_cluster(config.name, advertised)
    return replace(config, **changes)


def _replace_zero_ports(urls: tuple[URL, ...], ports: Mapping[str, int]) -> tuple[URL, ...]:
    """Return the URLs with the port of the listener on the same host, or else of the first one."""
    if not ports:
        return urls
    first = next(iter(ports.values()))
    filled = (url.with_port(ports.get(url.host, first)) if url.is_any_port else url for url in urls)
    return tuple(sorted(filled, key=str))
