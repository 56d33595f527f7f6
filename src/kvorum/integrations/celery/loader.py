"""Makes environment variables enough, for applications whose settings cannot be edited."""

from __future__ import annotations

import os
from typing import Any

from celery import Celery
from celery.loaders import get_loader_cls

from kvorum.integrations.celery.conf import override, set_default
from kvorum.integrations.stores import is_kvorum_url


class Loader:
    """Name this class in ``CELERY_LOADER``, as ``kvorum.integrations.celery:Loader``.

    Every process then knows ``kvorum://`` URLs. If such a URL is the broker, Kvorum's scheduler is
    also the default. Variables such as ``CELERY_KVORUM_TTL`` override Kvorum's settings. The
    application keeps the loader that it would have had.
    """

    # Celery skips its support for Django if the loader's name contains "django".

    def __new__(cls, app: Celery) -> Any:
        def connect() -> dict[str, object]:
            app.on_after_configure.connect(_complete_settings)
            return {}

        if app.on_after_configure is None:  # with Django, the loader is created before the signals
            app.add_defaults(connect)
        else:
            connect()
        # Without an application, Celery creates one named "default", which reads celeryconfig.py.
        name = type(app).loader_cls or ("default" if app.main == "default" else "app")
        return get_loader_cls(name)(app=app)


def _complete_settings(source: Any, **_: object) -> None:
    for variable, value in os.environ.items():
        if variable.startswith("CELERY_KVORUM_") and value:
            override(source, variable.removeprefix("CELERY_").lower(), value)
    if is_kvorum_url(source.broker_write_url):
        set_default(source, "beat_scheduler", "kvorum")
