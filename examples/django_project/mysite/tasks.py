"""Celery's tasks. The settings make the store their broker, result backend and scheduler."""

import os

from celery import Celery
from django.core.mail import send_mail

from mysite.store import db

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "mysite.settings")
app = Celery("mysite")
app.config_from_object("django.conf:settings", namespace="CELERY")


@app.task(autoretry_for=[OSError], retry_backoff=True, max_retries=20)
def send_receipt(ticket):
    send_mail("Your ticket", f"You have ticket {ticket}.", None, ["customer@example.com"])
    return f"sent the receipt for ticket {ticket}"


@app.task
def send_total():
    sold = db.get("sold", default="0").text
    send_mail("Sales", f"{sold} tickets are sold.", None, ["owner@example.com"])
