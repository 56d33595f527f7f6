"""A web application that stores each request's path as a key. Based on docs/guide/web-servers.md.

Use ``create_wsgi_app`` for gunicorn and ``create_asgi_app`` for uvicorn. The JOIN environment
variable holds the arguments of ``embed.join`` as JSON.
"""

from __future__ import annotations

import json
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from kvorum import OutcomeUnknown, QuotaExceeded, Unavailable, embed

JOIN_SETTINGS = json.loads(os.environ["JOIN"])


def create_wsgi_app() -> Any:
    db = embed.join(**JOIN_SETTINGS)
    # Use `announce` to check that the client's background event loop works in the worker.
    db.announce(f"workers/{os.getpid()}", "").acquire()

    def application(environ: dict[str, Any], start_response: Any) -> list[bytes]:
        try:
            db.put(environ["PATH_INFO"], "")
        except (OutcomeUnknown, Unavailable):
            start_response("503 Service Unavailable", [])
        else:
            start_response("200 OK", [])
        return [b"%d" % os.getpid()]

    return application


def create_asgi_app() -> Any:
    from starlette.applications import Starlette
    from starlette.responses import Response
    from starlette.routing import Route

    @asynccontextmanager
    async def lifespan(_: object) -> AsyncIterator[dict[str, Any]]:
        async with embed.join_async(**JOIN_SETTINGS) as db:
            yield {"db": db}

    async def handle_put(request: Any) -> Response:
        value = os.urandom(int(request.query_params.get("size", 0)))
        try:
            revision = await request.state.db.put(request.url.path, value)
        except (OutcomeUnknown, QuotaExceeded, Unavailable):
            return Response(status_code=503)
        return Response(str(os.getpid()), headers={"revision": str(revision)})

    async def handle_readiness(request: Any) -> Response:
        return Response(request.state.db.reason, 200 if request.state.db.ready else 503)

    routes = [
        Route("/about", Response("needs no store")),
        Route("/readyz", handle_readiness),
        Route("/{key:path}", handle_put),
    ]
    return Starlette(routes=routes, lifespan=lifespan)
