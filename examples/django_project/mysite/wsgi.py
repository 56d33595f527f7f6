"""The entry point for WSGI servers."""

import os

from django.core.wsgi import get_wsgi_application

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "mysite.settings")
application = get_wsgi_application()

# Import these once Django is set up, so that a job can use models.
from mysite.jobs import write_reports  # noqa: E402
from mysite.store import db  # noqa: E402

# Only servers load this module, so management commands and tests never run the job.
db.run_as_leader("reports", write_reports)
