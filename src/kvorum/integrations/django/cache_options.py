"""Reads settings that were written for Django's Redis backend, or for django-redis."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Any, Final

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured

IGNORE_EXCEPTIONS: Final = "IGNORE_EXCEPTIONS"

_IGNORED: Final = re.compile(
    r"socket_\w+|retry(_on_\w+)?|(connection_pool|pool|parser|queue|connection|redis_client)_class"
    r"|max_connections|timeout|health_check_interval|connection_factory|close_connection"
    r"|client_name|lib_name|lib_version|driver_info|protocol|single_connection_client"
    r"|maint_notifications_config"
)
"""Options for pools and sockets. django-redis spells its own in capitals."""
_NESTED: Final = ("connection_pool_kwargs", "redis_client_kwargs")
_DEFAULT_CLIENT: Final = re.compile(r"django_redis\.client\.(default\.)?DefaultClient")
_ADVICE: Final = {
    "db": "A store has no numbered databases, so use a KEY_PREFIX",
    r"serializer\w*|compressor\w*|pickle_version": "Values are always pickled",
    "username|password|credential_provider": (
        "The login is part of LOCATION, as in kvorum://user:password@host/"
    ),
    r"ssl\w*": "TLS is part of LOCATION, as in kvorums://host/?cacert=ca.crt",
    "max_entries|cull_frequency": "The store's quota limits the cache's size",
    r"client_class|sentinel\w*": "For several servers, list a cluster's members in LOCATION",
}
_OTHER_ADVICE: Final = "Settings such as the timeout are part of the URL in LOCATION"
_REDIS_URL: Final = re.compile(r"rediss?:|unix:.*[?&]db=")
_URL_SEPARATOR: Final = re.compile(r"[;,]\s*(?=\w+://)")
_CLUSTER_URL: Final = re.compile(r"((?:kvorum|etcd)s?://(?:[^/?]*@)?)([^/?]+)/?(.*)")


def check_options(options: Mapping[str, Any]) -> None:
    """Raise ImproperlyConfigured for options that would change what the cache does."""
    if problems := [f"remove {name}. {_advise(name)}" for name in _list_refused(options)]:
        raise ImproperlyConfigured(f"in the OPTIONS of KvorumCache, {'. Also '.join(problems)}")


def _list_refused(options: Mapping[str, Any]) -> Iterator[str]:
    for name, value in options.items():
        if name.lower() in _NESTED:
            yield from _list_refused(value or {})
        elif name != IGNORE_EXCEPTIONS and not _is_harmless(name.lower(), value):
            yield name


def _is_harmless(name: str, value: object) -> bool:
    if not value and (name, value) != ("db", 0):
        return True  # settings often take their values from variables that are not set
    if name == "client_class":
        return bool(_DEFAULT_CLIENT.fullmatch(str(value)))
    return bool(_IGNORED.fullmatch(name))


def _advise(name: str) -> str:
    matches = (text for pattern, text in _ADVICE.items() if re.fullmatch(pattern, name.lower()))
    return next(matches, _OTHER_ADVICE)


def ignores_outages(options: Mapping[str, Any]) -> bool:
    default = settings.configured and getattr(settings, "DJANGO_REDIS_IGNORE_EXCEPTIONS", False)
    return bool(options.get(IGNORE_EXCEPTIONS, default))


def join_locations(location: Any) -> Any:
    """Return one name for the servers in a list, or in a text with several URLs. Raises ValueError,
    whose message has no password."""
    names = _URL_SEPARATOR.split(location) if isinstance(location, str) else location
    if not isinstance(names, list | tuple):
        return location
    if any(_REDIS_URL.match(str(name).strip()) for name in names):
        raise ValueError("it still names a Redis server")
    if len(names) == 1:
        return names[0]
    texts = [str(name).strip() for name in names]
    urls = [url for text in texts if (url := _CLUSTER_URL.fullmatch(text))]
    if len(urls) == len(texts) and len({(url[1], url[3]) for url in urls}) == 1:
        return f"{urls[0][1]}{','.join(url[2] for url in urls)}/{urls[0][3]}"
    if texts and not urls and all(map(_is_endpoint, texts)):
        return ",".join(texts)
    raise ValueError("a list must name members of one cluster, and differ only in their addresses")


def _is_endpoint(text: str) -> bool:
    return ":" in text and not text.startswith(("/", "kvorum://"))
