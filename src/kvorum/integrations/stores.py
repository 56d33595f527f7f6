"""Turns the name of a store, as it appears in a framework's settings, into a client.

- ``data`` or ``kvorum:///srv/data?prefix=shop/`` is a directory. It stands for the cluster of
  ``kvorum up --instances`` or `embed.join` that it belongs to, or else for the store of
  `embed.local`.
- ``kvorum://user:password@a:2379,b:2379/shop/`` is a cluster, and ``kvorums://`` uses TLS. These
  are the client's ``etcd://`` and ``etcds://`` URLs, under a scheme that kombu does not own.
- A client, or any text with a colon that `Client` accepts, stands for its servers.
- Nothing, or ``kvorum://``, leaves the choice to the environment, as ``Client()`` does.
"""

from __future__ import annotations

import os
import re
from functools import cache
from typing import Any, Final, TypeAlias
from urllib.parse import parse_qsl, quote, unquote

from kvorum import embed
from kvorum._common.member_env_file import (
    CLIENT_ENV_FILE,
    MEMBERS_VARIABLE,
    DirectoryMode,
    find_directory_mode,
    read_env_file,
)
from kvorum._common.run_dir import check_owner
from kvorum._toolkit.lowlevel import get_view, is_closed
from kvorum.client import AsyncClient, Client, InvalidRequest, Unavailable
from kvorum.embed.api import find_joined_client, get_data_dir
from kvorum.integrations._scheduler_utils import connect_with_prefix

Store: TypeAlias = "str | os.PathLike[str] | Client[Any] | AsyncClient[Any] | None"
ResolvedStore: TypeAlias = "str | Client[Any] | AsyncClient[Any]"
"""A store whose meaning does not depend on the current directory."""

UNNAMED: Final = "kvorum://"
"""The URL that names no store."""
_DIRECTORY_START: Final = "kvorum:///"
_TLS_FILE_OPTION: Final = re.compile(r"(?<=[?&])(cacert|cert|key)=([^&]+)")

_shared_clients: Final[dict[tuple[ResolvedStore, str], Client]] = {}


def is_kvorum_url(value: object) -> bool:
    return isinstance(value, str) and value.strip().startswith(("kvorum://", "kvorums://"))


def resolve_store(store: Store) -> ResolvedStore:
    """Return a name with absolute paths: a ``kvorum://`` URL, unless `store` is a client or a list
    of endpoints. Call this once, before the program can change its directory.

    Nothing is opened. Raises TypeError and ValueError.
    """
    if isinstance(store, Client | AsyncClient):
        return store
    if isinstance(store, os.PathLike):
        return _format_directory_url(os.fspath(store))
    if not isinstance(store, str | None):
        raise TypeError(f"a store must be a directory, a URL or a client, not {store!r}")
    text = (store or "").strip()
    if text in ("", UNNAMED, _DIRECTORY_START):
        return UNNAMED
    if text.startswith(_DIRECTORY_START):
        return _format_directory_url(*_parse_directory_url(text))
    if text.startswith("/") or ":" not in text:
        return _format_directory_url(text)
    text = re.sub(r"^etcd(?=s?://)", "kvorum", text)
    return _resolve_cluster_url(text) if is_kvorum_url(text) else text


def _resolve_cluster_url(url: str) -> str:
    if url.partition("://")[2].startswith(("/", ".", "~")):
        raise ValueError(
            f"{hide_password(url)} names neither servers nor an absolute path: write"
            " kvorum://HOST:PORT/ or kvorum:///ABSOLUTE/PATH"
        )
    url = _TLS_FILE_OPTION.sub(
        lambda option: f"{option[1]}={quote(os.path.abspath(unquote(option[2])))}", url
    )
    return url.replace(";", "%3B")  # kombu would split the URL there


def _format_directory_url(directory: str, prefix: str = "") -> str:
    path = os.fsencode(os.path.realpath(os.path.expanduser(directory)))
    query = f"?prefix={quote(prefix, errors='surrogateescape')}" if prefix else ""
    return f"kvorum://{quote(path)}{query}"


def _parse_directory_url(url: str) -> tuple[str, str]:
    """Return the directory and the prefix of the keys."""
    path, _, query = url.removeprefix(UNNAMED).partition("?")
    options = dict(parse_qsl(query, keep_blank_values=True, errors="surrogateescape"))
    if unknown := options.keys() - {"prefix"}:
        raise ValueError(f"unknown settings in the URL: {', '.join(sorted(unknown))}")
    return unquote(path, errors="surrogateescape"), options.get("prefix", "")


def hide_password(name: str) -> str:
    """Return a store's name in a form that can be logged."""
    scheme, rest = re.split(r"(?<=://)", name, maxsplit=1) if "://" in name else ("", name)
    return scheme + re.sub(r"^([^:/]*):.*@", r"\1:**@", rest)


def get_directory_url(store: ResolvedStore) -> str | None:
    """Return the URL under which other processes find a client of `embed.local` or `embed.join`."""
    if isinstance(store, str) or (directory := get_data_dir(store)) is None:
        return None
    return _format_directory_url(directory, os.fsdecode(get_view(store).namespace.prefix))


def describe_store(store: ResolvedStore) -> str:
    """Return a ``kvorum://`` URL without a password, for people to read."""
    if isinstance(store, str):
        text = hide_password(store)
        return text if is_kvorum_url(text) else f"kvorum://{quote(text, safe=':,@*')}"
    view = get_view(store)
    servers = ",".join(url.netloc or "localhost" for url in view.session.settings.urls)
    return get_directory_url(store) or f"kvorum://{servers}/{quote(view.namespace.prefix)}"


def connect(store: Store, prefix: str) -> Client:
    """Return a new client for the keys with `prefix`, which follows the store's own prefix.

    Closing it affects no other client. Raises the errors of `Client` and `embed.local`.
    """
    store = resolve_store(store)
    if not isinstance(store, str):
        return connect_with_prefix(store, prefix)
    if store == UNNAMED:
        return connect_with_prefix(None, prefix)
    if store.startswith(_DIRECTORY_START):
        directory, own_prefix = _parse_directory_url(store)
        db = find_joined_client(directory)
        if db is None and find_directory_mode(directory) is DirectoryMode.JOIN:
            return _connect_to_instance(directory).namespace(own_prefix + prefix)
        return connect_with_prefix(db or _open_local(directory), own_prefix + prefix)
    return connect_with_prefix(re.sub(r"^kvorum(?=s?://)", "etcd", store), prefix)


def _connect_to_instance(directory: str) -> Client:
    """Return a client with the login in an instance's directory. This starts nothing, and writes
    nothing there. While the instance is down, the client uses the other members."""
    path = os.path.join(directory, CLIENT_ENV_FILE)
    try:
        check_owner(path)  # another user could name a server that sends us tasks and pickles
        access = read_env_file(path)
        endpoints = filter(None, (access["ETCDCTL_ENDPOINTS"], access.get(MEMBERS_VARIABLE)))
        login = {name: access[f"ETCDCTL_{name.upper()}"] for name in ("user", "password", "cacert")}
    except (FileNotFoundError, KeyError):
        raise Unavailable(
            f"{directory} belongs to a cluster, but has no login for it yet: start its instance"
        ) from None
    except OSError as error:
        raise InvalidRequest(f"cannot use {path}: {error.strerror}") from None
    return Client(
        list(endpoints),
        user=login["user"],
        password=login["password"],
        cacert=login["cacert"] or None,
    )


def check_name(store: ResolvedStore) -> None:
    """Raise ValueError if `connect` would refuse the name of a cluster. Nothing is opened."""
    if isinstance(store, str) and store != UNNAMED and not store.startswith(_DIRECTORY_START):
        connect(store, "").close()


def connect_shared(store: ResolvedStore, prefix: str) -> Client:
    """Do the same as `connect`, but return the same client to all callers until it is closed.
    Frameworks create their backends for each thread, and each would need its own connections."""
    key = store, prefix
    if (db := _shared_clients.get(key)) is not None and is_closed(db):
        _shared_clients.pop(key, None)
    return _shared_clients.get(key) or _shared_clients.setdefault(key, connect(store, prefix))


@cache
def _open_local(directory: str) -> Client:
    """The member keeps running until this process exits."""
    return embed.local(directory)
