"""The settings of a member inside an application. Unlike a server, it is private by default."""

from __future__ import annotations

import os
from dataclasses import replace
from typing import TYPE_CHECKING, Unpack

from kvorum._common.member_env_file import format_socket_url
from kvorum._common.run_dir import CLIENT_SOCKET
from kvorum._member.config import ConfigError, ServerConfig, make_config
from kvorum._wire.net.urls import URL, parse_url

if TYPE_CHECKING:
    from kvorum._member.config.typed_kwargs import Settings


def config(**settings: Unpack[Settings]) -> ServerConfig:
    """Return the configuration of a member that runs in your application. Settings that you do not
    pass have their defaults.

    Unless you pass ``listen_client_urls``, clients connect through the Unix socket
    ``member/kvorum.sock`` in ``data_dir``, which only your user can open. The member does not
    listen for other members, unless you pass a peer address or a cluster.

    By default, the member advertises the addresses on which it listens, and forms its own cluster.
    Port 0 picks a free port. Relative paths are resolved against the current working directory.

    Raises ConfigError for settings with which a member cannot run, such as a new ``data_dir``
    inside another store's directory, and TypeError for unknown ones.
    """
    from kvorum._common.nested_stores import describe_nested_store  # a server does not need it

    is_private = "listen_client_urls" not in settings
    # This is a placeholder, because the path depends on the other settings.
    settings.setdefault("listen_client_urls", f"unix://{CLIENT_SOCKET}")
    result = make_config(**settings)
    if problem := describe_nested_store(result.data_dir):
        raise ConfigError(problem)
    if not is_private:
        return result
    url = get_private_url(result)
    if "advertise_client_urls" not in settings:
        advertised = parse_url(format_socket_url(url.socket_path))
        result = replace(result, advertise_client_urls=(advertised,))
    return replace(result, listen_client_urls=(url,))


def get_private_url(config: ServerConfig) -> URL:
    """Return the default socket. Its path is not escaped, unlike in the text of a URL."""
    return URL("unix", "", os.path.join(config.member_dir, CLIENT_SOCKET))
