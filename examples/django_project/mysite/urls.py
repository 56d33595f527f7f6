"""The routes."""

from django.urls import path

from mysite import views

urlpatterns = [
    path("", views.index),
    path("tickets", views.sell_ticket),
    path("tickets/<int:ticket>/receipt", views.order_receipt),
    path("tasks/<task_id>", views.task_status),
    path("totals", views.totals),
    path("readyz", views.readiness),
]
