"""Reads and writes Celery's settings under all of their names.

A setting can have a prefix, as in Django, or an old name. Which one wins depends on the version of
Celery, and its ``add_defaults`` overrides a configuration module.
"""

from __future__ import annotations

import os
from functools import cache
from typing import Any, Final

from celery.app.utils import Settings, _new_key_to_old

DEFAULT_WORKER_TTL: Final = 60
"""In seconds. A task may block the interpreter, and with it the lease's renewal, for half a minute.
A renewal is due after a third of the TTL, which leaves 40 seconds."""
_DEFAULT_BEAT_TTL: Final = 10


def _list_keys(conf: Any, name: str) -> list[str]:
    return [*conf._to_keys(name), _new_key_to_old(name)]


def get_own_value(conf: Any, name: str, default: object = None) -> Any:
    """Return what the user has written, even under a name that Celery overlooks."""
    for source in conf.finalize().maps[:-1]:
        for key in _list_keys(conf, name):
            if key in source:
                return source[key]
    return default


def take_snapshot(app: Any, names: tuple[str, ...]) -> list[object]:
    """Return a list that changes when one of these settings does. Reading them would take several
    times as long, because Celery searches Django's settings for each spelling of a missing one."""
    # Celery sets `app.configured` too early to tell whether another thread is still loading them.
    conf = app.conf if app.conf.defaults else app.conf.finalize()
    variables, keys, usual_keys = _list_spellings(conf.prefix, names)
    changes, *sources, _ = conf.maps
    written = (source.get(key) for source in sources for key in usual_keys)
    return [*map(os.environ.get, variables), *map(changes.get, keys), *written]


@cache
def _list_spellings(prefix: str | None, names: tuple[str, ...]) -> tuple[list[str], ...]:
    """Return the settings' environment variables, all their keys, and those that a module uses."""
    conf = Settings({}, prefix=prefix)
    keys = list({key for name in names for key in _list_keys(conf, name)})
    usual_keys = [_list_keys(conf, name)[0] for name in names] if prefix else keys
    return [f"CELERY_{name.upper()}" for name in names], keys, usual_keys


def is_set(conf: Any, name: str) -> bool:
    """Return whether a setting comes from anywhere but the defaults."""
    return get_own_value(conf, name) is not None


def set_default(conf: Any, name: str, value: object) -> None:
    """Change a default, so that the user's value wins, whether it is set earlier or later."""
    defaults = conf.finalize().maps[-1]
    defaults[name if name in defaults else _new_key_to_old(name)] = value


def override(conf: Any, name: str, value: object) -> None:
    """Replace a setting, even if the user has written it with a prefix. The plain name comes first,
    because a value with a prefix would hide what the user assigns later."""
    for key in (name, *_list_keys(conf, name)):
        conf[key] = value
        if conf.get(name) is value:
            return


def get_worker_ttl(app: Any) -> int:
    """Return the seconds after which others take over the tasks of an unresponsive worker."""
    return _get_ttl(app, DEFAULT_WORKER_TTL)


def get_beat_ttl(app: Any) -> int:
    """Return the seconds after which an unresponsive leader of beat is replaced."""
    return _get_ttl(app, _DEFAULT_BEAT_TTL)


def _get_ttl(app: Any, default: int) -> int:
    value = app.conf.get("kvorum_ttl", default)  # text, if it comes from an environment variable
    if not str(value).isdigit() or not int(value):
        raise ValueError(f"kvorum_ttl must be a positive whole number of seconds, not {value!r}")
    return int(value)
