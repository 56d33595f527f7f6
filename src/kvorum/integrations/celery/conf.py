"""Reads and writes Celery's settings under all of their names.

A setting can have a prefix, as in Django, or an old name. Which one wins depends on the version of
Celery, and its ``add_defaults`` overrides a configuration module.
"""

from __future__ import annotations

from typing import Any

from celery.app.utils import _new_key_to_old


def _list_keys(conf: Any, name: str) -> list[str]:
    return [*conf._to_keys(name), _new_key_to_old(name)]


def is_set(conf: Any, name: str) -> bool:
    """Return whether a setting comes from anywhere but the defaults."""
    conf.finalize()
    return any(key in source for source in conf.maps[:-1] for key in _list_keys(conf, name))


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
