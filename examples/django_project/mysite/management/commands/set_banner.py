"""A command that works whether or not the web server is running."""

from django.core.management.base import BaseCommand

from mysite.banner import Banner
from mysite.store import db


class Command(BaseCommand):
    help = "Change the banner in all workers."

    def add_arguments(self, parser):
        parser.add_argument("text")

    def handle(self, text, **options):
        db.typed(Banner).put("banner", Banner(text))
