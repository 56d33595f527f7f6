"""Reads and writes Celery's settings under all of their names.

A setting can have a prefix, as in Django, or an old name. Which one wins depends on the version of
Celery, and its ``add_defaults`` overrides a configuration module.
"""

from __future__ import annotations

from typing import Any

from celery.app.utils import _new_key_to_old


def _list_keys(conf: Any, name: str) -> list[str]:
    return [*conf._to_keys(name), _new_key_to_old(name)]


def get_own_value(conf: Any, name: str, default: object = None) -> Any:
    """Return what the user has written, even under a name that Celery overlooks."""
    for source in conf.finalize().maps[:-1]:
        for key in _list_keys(conf, name):
            if key in source:
                return source[key]
    return default


def is_set(conf: Any, name: str) -> bool:
    """Return whether a setting comes from anywhere but the defaults."""
    return get_own_value(conf, name) is not None


def set_default(conf: Any, name: str, value: object) -> None:
    """Change a default, so that the user's value wins, whether it is set earlier or later."""
    defaults = conf.finalize().maps[-1]
    defaults[name if name in defaults else _new_key_to_old(name)] = value


def override(conf: Any, name: str, value: object) -> None:
    """Replace a setting, even if the user has written it with a prefix."""
    for key in _list_keys(conf, name):
        conf[key] = value
        if conf.get(name) is value:
            return
