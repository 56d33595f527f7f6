"""Changes the address of an existing member.

This module only edits the member's files. The member then connects to the others from its new
address, and publishes its new URLs: see `kvorum._cli.up.finish_setup`. So an interrupted
move is completed by the next start.

Recording the change needs a majority. If the member used the address of the machine's default
route, and that address has changed, ``kvorum up`` moves it without being asked.
"""

from __future__ import annotations

import os
import re
import socket
from contextlib import suppress
from ipaddress import ip_address
from typing import Final

from kvorum._common.private_files import read_text_or_empty, write_private_file
from kvorum._hosting.provisioning import default_settings
from kvorum._hosting.provisioning.errors import SetupError
from kvorum._hosting.provisioning.member_dir import MemberDir
from kvorum._member.config import ServerConfig
from kvorum._wire.net.urls import URL, WILDCARD_TO_LOOPBACK

_DEFAULT_ROUTE_MARKER: Final = "default route"
"""Follows the address in `MemberDir.address_file` if the machine's default route used that
address."""


def get_member_addresses(config: ServerConfig) -> default_settings.MemberAddresses:
    """Return the first listen and advertise client URLs in a member's settings."""
    return default_settings.MemberAddresses(
        config.listen_client_urls[0], config.advertise_client_urls[0]
    )


def choose_new_addresses(
    old: default_settings.MemberAddresses, listen: str, advertise: str
) -> default_settings.MemberAddresses:
    """Return the addresses for the flags, which are empty if they were not given. If the member
    listens only on the address that it advertises, either flag changes both. Raises SetupError."""
    tls, is_same = old.listen_url.is_tls, old.listen_url == old.advertise_url
    if not listen and not advertise:
        return old
    if not listen:
        new = default_settings.choose_addresses(
            old.listen_url.netloc, _add_default_port(advertise, old.advertise_url), "", tls=tls
        )
        return new._replace(listen_url=new.advertise_url) if is_same else new
    new = default_settings.choose_addresses(
        _add_default_port(listen, old.listen_url), advertise, old.advertise_url.host, tls=tls
    )
    # If a router translates the advertised address, a new --listen does not change it.
    is_translated = not is_same and old.listen_url.host not in WILDCARD_TO_LOOPBACK
    if not advertise and (is_translated or new.listen_url == old.listen_url):
        return new._replace(advertise_url=old.advertise_url)
    return new


def _add_default_port(text: str, old: URL) -> str:
    # Colons in brackets belong to an IPv6 address.
    return text if ":" in text.rpartition("]")[2] else f"{text}:{old.port}"


def is_local_address(host: str) -> bool:
    """Whether this is one of the machine's IP addresses."""
    try:
        family = socket.AF_INET6 if ip_address(host).version == 6 else socket.AF_INET
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.bind((host, 0))
    except (OSError, ValueError):
        return False
    return True


def record_advertised_address(member_dir: MemberDir, host: str, default_route_host: str) -> None:
    """Record the advertised ``host`` if it is one of this machine's IP addresses. Host names and
    addresses translated by a router are never recorded."""
    text = f"{host} {_DEFAULT_ROUTE_MARKER}\n" if host == default_route_host else f"{host}\n"
    if is_local_address(host) and read_text_or_empty(member_dir.address_file) != text:
        with suppress(OSError):  # if the disk is full, the member reports that
            write_private_file(member_dir.address_file, text)


def has_lost_address(member_dir: MemberDir, host: str) -> bool:
    """Whether the machine had this address at an earlier start, but no longer has it."""
    return read_text_or_empty(member_dir.address_file).split()[:1] == [
        host
    ] and not is_local_address(host)


def uses_default_route(member_dir: MemberDir) -> bool:
    """Whether the member used the address of the default route. Otherwise, it uses another network,
    which may only be down, and it must not move to the default route's network by itself."""
    return _DEFAULT_ROUTE_MARKER in read_text_or_empty(member_dir.address_file)


def rewrite_member_addresses(
    member_dir: MemberDir, config: ServerConfig, new: default_settings.MemberAddresses
) -> None:
    """Put new addresses into a member's files, and keep everything else, including comments. Raises
    SetupError if the settings were edited so that this is not possible."""
    old, text = get_member_addresses(config), read_text_or_empty(member_dir.config_file)
    peer_url = config.initial_advertise_peer_urls[0]
    changes = {
        "listen-client-urls": (old.listen_url, new.listen_url),
        "advertise-client-urls": (old.advertise_url, new.advertise_url),
        "listen-peer-urls": (old.peer_listen_url, new.peer_listen_url),
        "initial-advertise-peer-urls": (old.peer_advertise_url, new.peer_advertise_url),
        "initial-cluster": (peer_url, new.peer_advertise_url),
    }
    for key, (before, after) in changes.items():
        pattern = rf"^({key}:.*?){re.escape(str(before))}(?!\d)"
        text, count = re.subn(pattern, rf"\g<1>{after}", text, count=1, flags=re.MULTILINE)
        if not count and before != after and key != "initial-cluster":
            raise SetupError(
                f"Cannot change the address, because {key} was edited in {member_dir.config_file}."
                " Change the URLs in that file, then run `kvorum up` without --listen and"
                " --advertise."
            )
    # The settings come last: until they have changed, the next attempt repeats both steps.
    if os.path.exists(member_dir.access_file):
        url_pattern = rf"{re.escape(str(old.listen_url.local_url))}(?!\d)"
        write_private_file(
            member_dir.access_file,
            re.sub(
                url_pattern,
                str(new.listen_url.local_url),
                read_text_or_empty(member_dir.access_file),
            ),
        )
    write_private_file(member_dir.config_file, text)
