from tests.e2e.celery.conftest import machine, make_site  # noqa: F401
from tests.harness.django_caches import make_cache  # noqa: F401
