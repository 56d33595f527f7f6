"""The entry point for ASGI servers."""

import os

from django.core.asgi import get_asgi_application

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "mysite.settings")
django_application = get_asgi_application()

# Import these once Django is set up, so that a job can use models.
from mysite.jobs import write_reports  # noqa: E402
from mysite.store import db  # noqa: E402

# Only servers load this module, so management commands and tests never run the job.
db.run_as_leader("reports", write_reports)


async def application(scope, receive, send):
    """Close the client at shutdown, because uvicorn skips Python's exit handlers after SIGTERM."""
    if scope["type"] == "lifespan":  # Django does not handle these events
        await receive()
        await send({"type": "lifespan.startup.complete"})
        await receive()
        db.close()
        await send({"type": "lifespan.shutdown.complete"})
    else:
        await django_application(scope, receive, send)
