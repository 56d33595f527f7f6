"""Changes the address of an existing member.

This module only edits the member's files. The member then connects to the others from its new
address, and tells them its new URLs: see `attending.welcome`. So an interrupted move is completed
by the next start.
"""

from __future__ import annotations

import os
import re
import socket
from contextlib import suppress
from ipaddress import ip_address
from typing import Final

from kvorum.commands.up import decide
from kvorum.commands.up.errors import Trouble
from kvorum.commands.up.home import Home, read, write
from kvorum.common.config import ServerConfig
from kvorum.common.net.urls import EVERYWHERE, URL

_ROUTED: Final = "default route"
"""Follows the address in `Home.address` if it was the one of the machine's default route."""


def addresses_of(config: ServerConfig) -> decide.MemberAddresses:
    """Return the first addresses for clients in a member's settings."""
    return decide.MemberAddresses(config.listen_client_urls[0], config.advertise_client_urls[0])


def destination(old: decide.MemberAddresses, listen: str, advertise: str) -> decide.MemberAddresses:
    """Return the addresses for the flags, which are empty if they were not given. If the member
    listens only on the address that it advertises, either flag changes both. Raises Trouble."""
    tls, is_same = old.listens.is_tls, old.listens == old.advertised
    if not listen and not advertise:
        return old
    if not listen:
        new = decide.place(old.listens.netloc, _with_port(advertise, old.advertised), "", tls=tls)
        return new._replace(listens=new.advertised) if is_same else new
    new = decide.place(_with_port(listen, old.listens), advertise, old.advertised.host, tls=tls)
    # If a router translates the advertised address, a new --listen does not change it.
    is_translated = not is_same and old.listens.host not in EVERYWHERE
    if not advertise and (is_translated or new.listens == old.listens):
        return new._replace(advertised=old.advertised)
    return new


def _with_port(text: str, old: URL) -> str:
    # Colons in brackets belong to an IPv6 address.
    return text if ":" in text.rpartition("]")[2] else f"{text}:{old.port}"


def is_local(host: str) -> bool:
    """Whether this is one of the machine's IP addresses."""
    try:
        family = socket.AF_INET6 if ip_address(host).version == 6 else socket.AF_INET
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.bind((host, 0))
    except (OSError, ValueError):
        return False
    return True


def note_address(home: Home, host: str, routed: str) -> None:
    """Record that the advertised ``host`` belongs to this machine, if it does. ``routed`` is the
    address of the default route. A host that never did is a name, or is translated by a router."""
    text = f"{host} {_ROUTED}\n" if host == routed else f"{host}\n"
    if is_local(host) and read(home.address) != text:
        with suppress(OSError):  # if the disk is full, the member reports that
            write(home.address, text)


def has_lost(home: Home, host: str) -> bool:
    """Whether the machine had this address at an earlier start, but no longer has it."""
    return read(home.address).split()[:1] == [host] and not is_local(host)


def follows_route(home: Home) -> bool:
    """Whether the member used the address of the default route. Otherwise, it uses another network,
    which may only be down, and it must not move to the default route's network by itself."""
    return _ROUTED in read(home.address)


def move(home: Home, config: ServerConfig, new: decide.MemberAddresses) -> None:
    """Put new addresses into a member's files, and keep everything else, including comments. Raises
    Trouble if the settings were edited so that this is not possible."""
    old, text = addresses_of(config), read(home.config)
    peer_url = config.initial_advertise_peer_urls[0]
    changes = {
        "listen-client-urls": (old.listens, new.listens),
        "advertise-client-urls": (old.advertised, new.advertised),
        "listen-peer-urls": (old.peer_listens, new.peer_listens),
        "initial-advertise-peer-urls": (old.peer_advertised, new.peer_advertised),
        "initial-cluster": (peer_url, new.peer_advertised),
    }
    for key, (before, after) in changes.items():
        pattern = rf"^({key}:.*?){re.escape(str(before))}(?!\d)"
        text, count = re.subn(pattern, rf"\g<1>{after}", text, count=1, flags=re.MULTILINE)
        if not count and before != after and key != "initial-cluster":
            raise Trouble(
                f"Cannot change the address, because {key} was edited in {home.config}. Change the"
                " URLs in that file, then run `kvorum up` without --listen and --advertise."
            )
    # The settings come last: until they have changed, the next attempt repeats both steps.
    if os.path.exists(home.access_file):
        own = rf"{re.escape(str(old.listens.for_neighbours))}(?!\d)"
        write(
            home.access_file, re.sub(own, str(new.listens.for_neighbours), read(home.access_file))
        )
    write(home.config, text)
