"""A shop that sells numbered tickets."""

import os

from django.core.cache import cache
from django.http import HttpResponse, JsonResponse
from django.views.decorators.http import require_POST

from kvorum import Put
from mysite.banner import banner
from mysite.models import DailyTotal
from mysite.store import db
from mysite.tasks import send_receipt


def index(request):
    report = db.get("report", default="").text
    return JsonResponse({"banner": banner.value.text, "report": report, "worker": os.getpid()})


@require_POST
def sell_ticket(request):
    with db.lock("tickets", timeout=20) as lock:
        number = int(db.get("sold", default="0").text) + 1
        if not db.commit(Put("sold", str(number)), when=lock):  # the lock has expired
            return HttpResponse(status=503)
    return JsonResponse({"ticket": number})


@require_POST
def order_receipt(request, ticket):
    if not cache.add(f"receipt/{ticket}", True, timeout=60):  # one a minute, across all workers
        return HttpResponse(status=429)
    return JsonResponse({"task": send_receipt.delay(ticket).id})


def task_status(request, task_id):
    task = send_receipt.AsyncResult(task_id)
    return JsonResponse({"state": task.state, "result": str(task.result)})


def totals(request):
    return JsonResponse({str(total.day): total.sold for total in DailyTotal.objects.all()})


def readiness(request):
    return HttpResponse(status=200 if db.ready and banner.loaded else 503)
