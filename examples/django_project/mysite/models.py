"""The shop's own tables."""

from django.db import models


class DailyTotal(models.Model):
    day = models.DateField(primary_key=True)
    sold = models.IntegerField()
