"""A web application that writes the key in its URL, as in docs/join.md: ``wsgi`` for gunicorn, and
``asgi`` for uvicorn. The variable JOIN has the arguments of ``embed.join`` as JSON."""

from __future__ import annotations

import atexit
import json
import os
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager
from typing import Any

from kvorum import OutcomeUnknown, Unavailable, embed

SETTINGS = json.loads(os.environ["JOIN"])


def wsgi() -> Any:
    stack = ExitStack()
    atexit.register(stack.close)
    db = stack.enter_context(embed.join(**SETTINGS))
    announcement = db.announce(f"workers/{os.getpid()}", "")  # this needs the background loop
    stack.enter_context(announcement)

    def application(request: dict[str, Any], respond: Any) -> list[bytes]:
        try:
            db.put(request["PATH_INFO"], "")
        except (OutcomeUnknown, Unavailable):
            respond("503 Service Unavailable", [])
        else:
            respond("200 OK", [])
        return [b"%d" % os.getpid()]

    return application


def asgi() -> Any:
    from starlette.applications import Starlette
    from starlette.responses import Response
    from starlette.routing import Route

    @asynccontextmanager
    async def lifespan(_: object) -> AsyncIterator[dict[str, Any]]:
        async with embed.join_async(**SETTINGS) as db:
            yield {"db": db}

    async def put(request: Any) -> Response:
        try:
            await request.state.db.put(request.url.path, "")
        except (OutcomeUnknown, Unavailable):
            return Response(status_code=503)
        return Response(str(os.getpid()))

    return Starlette(routes=[Route("/{key:path}", put)], lifespan=lifespan)
