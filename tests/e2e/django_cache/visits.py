"""A site with a cached page and a login throttle, for a process of its own."""

from __future__ import annotations

from typing import Final

QUOTA: Final = 48 << 20

SITE: Final = """
import os, time
from django.conf import settings

backend = "kvorum.integrations.django.cache.KvorumCache"
caches = {"default": {"BACKEND": backend, "LOCATION": URL}}
settings.configure(CACHES=caches, ALLOWED_HOSTS=["*"], USE_I18N=False)

from django.core.cache import cache
from django.http import HttpResponse
from django.test import RequestFactory
from django.views.decorators.cache import cache_page

renderings = []

@cache_page(86_400)
def home(request):
    renderings.append(1)
    return HttpResponse(os.urandom(PAGE_BYTES))

def visit(number):
    "Return whether the page was cached."
    renderings.clear()
    home(RequestFactory().get("/", {"campaign": number}))
    return not renderings

def may_log_in(address):
    "This counts with get and set, as DRF and allauth do."
    attempts = cache.get(f"logins-{address}", [])
    if len(attempts) >= 5:
        return False
    cache.set(f"logins-{address}", [*attempts, time.time()], 3600)
    return True

def count_logins(address):
    return sum(may_log_in(address) for _ in range(30))
"""


def make_site_script(url: str, page_bytes: int) -> str:
    return f"URL, PAGE_BYTES = {url!r}, {page_bytes}\n{SITE}"
