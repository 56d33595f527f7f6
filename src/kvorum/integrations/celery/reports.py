"""Keeps a store's password out of ``celery report``, ``celery inspect conf`` and Flower.

Celery has no hook for this. It does not know ``kvorum_url``, and its own filter fails on a URL with
several hosts, or overlooks a setting with Django's prefix, depending on the version.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final

from celery.app import utils

from kvorum.integrations.stores import hide_password, is_kvorum_url

_SCHEMES: Final = ("kvorum://", "kvorums://", "etcd://", "etcds://")
"""Reports include all of Django's settings, such as the location of a cache."""


def hide_passwords() -> None:
    """Wrap Celery's filters. They still handle everything that does not name a store."""
    utils.filter_hidden_settings = _wrap_settings_filter(utils.filter_hidden_settings)
    # Before Celery 5.7, a report prints its backend with kombu's function.
    name = "sanitize_url" if hasattr(utils, "sanitize_url") else "maybe_sanitize_url"
    setattr(utils, name, _wrap_url_filter(getattr(utils, name)))


def _names_store(key: object, value: object) -> bool:
    is_our_setting = str(key).lower().endswith("kvorum_url")
    return isinstance(value, str) and (is_our_setting or value.lstrip().startswith(_SCHEMES))


def _wrap_settings_filter(original: Callable[..., dict[Any, Any]]) -> Callable[..., dict[Any, Any]]:
    def filter_settings(settings: Mapping[Any, Any]) -> dict[Any, Any]:
        stores = {key: value for key, value in settings.items() if _names_store(key, value)}
        others = original({key: value for key, value in settings.items() if key not in stores})
        return others | {key: hide_password(value) for key, value in stores.items()}

    return filter_settings


def _wrap_url_filter(original: Callable[..., Any]) -> Callable[..., Any]:
    def filter_url(url: Any, *arguments: Any, **options: Any) -> Any:
        return hide_password(url) if is_kvorum_url(url) else original(url, *arguments, **options)

    return filter_url
