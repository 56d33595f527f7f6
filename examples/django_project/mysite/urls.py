"""The routes."""

from django.urls import path

from mysite import views

urlpatterns = [
    path("", views.index),
    path("tickets", views.sell_ticket),
    path("totals", views.totals),
    path("readyz", views.readiness),
]
