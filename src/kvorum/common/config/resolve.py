"""Completes the settings: fills in defaults that depend on other settings, raises values to their
minimum, and replaces the same values as etcd."""

from __future__ import annotations

import os
import socket
from collections.abc import Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Unpack

from kvorum.common.config.check import check
from kvorum.common.config.faults import ConfigError
from kvorum.common.config.paths import with_absolute_paths
from kvorum.common.config.server import ADVERTISED, ServerConfig, all_settings, cluster_of_one
from kvorum.common.net.urls import NO_PEER_URL, URL

if TYPE_CHECKING:
    from kvorum.common.config.given import Settings

BCRYPT_COSTS: Final = range(4, 32)
MIN_PEER_TIMEOUT: Final = 5.0
MIN_PROGRESS_INTERVAL: Final = 0.1
"""Both are in seconds."""
_PEER_SETTINGS: Final = {"listen_peer_urls", "initial_advertise_peer_urls", "initial_cluster"}


class Notice(NamedTuple):
    """A log line to write later: the log can only be configured once the settings are known."""

    level: str
    msg: str
    fields: dict[str, Any]


class Resolved(NamedTuple):
    """Complete settings, and what to log about them."""

    config: ServerConfig
    notices: list[Notice]


def resolve(given: Mapping[str, Any], explicit: frozenset[str] = frozenset()) -> Resolved:
    """Complete and check the settings.

    ``given`` maps attributes of `ServerConfig` to values; ``explicit`` contains the names of the
    flags or keys that the user has set. Raises ConfigError if a member cannot run with these
    settings.
    """
    values = {setting.attribute: setting.default for setting in all_settings()} | dict(given)
    if _discovers(given) and "initial_cluster" not in given:
        values["initial_cluster"] = ""  # the default would be a second list of members
    notices: list[Notice] = []
    for setting in all_settings():
        if setting.zero_is_default:
            values[setting.attribute] = values[setting.attribute] or setting.default
    values["v2_deprecation"] = "write-only"  # as in etcd, whatever was given
    _raise_minimums(values, notices)
    _warn_deprecated(explicit, notices)
    # As in etcd, check the settings before filling in the defaults that depend on others.
    checked = ServerConfig(**values)
    notices += [Notice("warn", msg, fields) for msg, fields in check(checked)]
    _fill_in(values, notices)
    config = ServerConfig(**values)
    assert config.data_dir, "all files would be written to the working directory"
    # A leader's heartbeats must reach a follower several times within an election timeout.
    assert config.election_ticks >= 5, (config.election_timeout, config.heartbeat_interval)
    return Resolved(config, notices)


def _discovers(given: Mapping[str, Any]) -> bool:
    return bool(given.get("discovery_srv") or given.get("discovery_endpoints"))


def make_config(**given: Unpack[Settings]) -> ServerConfig:
    """Return the configuration of a member that runs in your program. Settings that you do not pass
    have their defaults.

    By default, the member advertises the addresses on which it listens, and forms its own cluster.
    Port 0 picks a free port. The member does not listen for other members, unless you pass a peer
    address or a cluster. Relative paths are resolved against the current working directory.

    Raises ConfigError for settings with which a member cannot run, and TypeError for unknown ones.
    """
    known = {setting.attribute: setting for setting in all_settings()}
    unknown = given.keys() - known.keys()
    if unknown:
        raise TypeError(f"unknown settings: {', '.join(sorted(unknown))}")
    values = {}
    for name, value in given.items():
        try:
            values[name] = known[name].kind.take(value)
        except ValueError as error:
            raise ConfigError(f"{name}: {error}") from None
    if values.get("data_dir") == "":
        raise ConfigError("data_dir must not be empty")
    explicit = frozenset(name.replace("_", "-") for name in given)
    is_alone = not (values.keys() & _PEER_SETTINGS or _discovers(values))
    if is_alone:
        values["initial_advertise_peer_urls"] = (NO_PEER_URL,)
        # Ids are computed from the URL and the token. Backups need them to tell clusters apart.
        values.setdefault("initial_cluster_token", os.urandom(8).hex())
    _follow_listeners(values)
    config = with_absolute_paths(resolve(values, explicit).config)
    if is_alone:
        config = replace(config, listen_peer_urls=())
    if _discovers(values) or "initial_cluster" in given:
        return config
    # Do this last, because `resolve` may have replaced the advertised address.
    alone = cluster_of_one(config.name, config.initial_advertise_peer_urls)
    return replace(config, initial_cluster=alone)


def _follow_listeners(values: dict[str, Any]) -> None:
    """Derive omitted addresses from the given ones."""
    for listen, advertise in ADVERTISED.items():
        # For 0.0.0.0, keep the default: `_advertise_default_host` replaces it with a real address.
        reached = [url.for_neighbours for url in values.get(listen, ()) if url.host != "0.0.0.0"]
        if reached:
            values.setdefault(advertise, tuple(reached))


def _raise_minimums(values: dict[str, Any], notices: list[Notice]) -> None:
    """Replace values that are out of range, if etcd replaces them instead of refusing them."""
    for attribute in ("raft_read_timeout", "raft_write_timeout"):
        if values[attribute] < MIN_PEER_TIMEOUT:
            values[attribute] = MIN_PEER_TIMEOUT
            name = attribute.replace("_", "-")
            notices.append(Notice("info", f"{name} increased to minimum value: 5s", {}))
    values["watch_progress_notify_interval"] = max(
        values["watch_progress_notify_interval"], MIN_PROGRESS_INTERVAL
    )
    cost = values["bcrypt_cost"]
    if cost not in BCRYPT_COSTS:
        values["bcrypt_cost"] = 10
        fields = {"min_cost": 4, "max_cost": 31, "default_cost": 10, "given_cost": cost}
        notices.append(Notice("warn", "use default bcrypt cost, the given one is invalid", fields))


def _warn_deprecated(explicit: frozenset[str], notices: list[Notice]) -> None:
    for setting in all_settings():
        if setting.deprecated and setting.name in explicit:
            notices.append(Notice("warn", setting.deprecated, {}))


def _fill_in(values: dict[str, Any], notices: list[Notice]) -> None:
    """Fill in the defaults that depend on other settings, as etcd does."""
    _advertise_default_host(values, notices)
    if values["name"] != "default" and values["initial_cluster"] == ServerConfig.initial_cluster:
        values["initial_cluster"] = cluster_of_one(
            values["name"], values["initial_advertise_peer_urls"]
        )
    if not values["data_dir"]:
        values["data_dir"] = f"{values['name']}.etcd"
        fields = {"data_dir": values["data_dir"]}
        notices.append(Notice("warn", "'data-dir' was empty; using default", fields))


def _advertise_default_host(values: dict[str, Any], notices: list[Notice]) -> None:
    """If the member listens on 0.0.0.0, advertise the address of the default route instead of
    localhost, at which other machines could not reach it."""
    # As in etcd, only the first of several URLs matters.
    wanting = [
        (listen, advertise)
        for listen, advertise in ADVERTISED.items()
        if values[advertise] == getattr(ServerConfig, advertise)
        and values[listen][0].host == "0.0.0.0"
    ]
    if not wanting:
        return
    host = default_host()
    if not host:
        notices.append(Notice("info", "failed to detect default host", {}))
        return
    for listen, advertise in wanting:
        values[advertise] = (URL("http", f"{host}:{values[listen][0].port}"),)
    notices.append(Notice("info", "detected default host for advertise", {"host": host}))


def default_host() -> str:
    """Return the local address of the default route; empty if there is none. Nothing is sent:
    connecting a datagram socket only looks up the route (192.0.2.0/24 is reserved)."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            probe.connect(("192.0.2.1", 9))
            return str(probe.getsockname()[0])
        except OSError:
            return ""
