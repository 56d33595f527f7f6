"""Django's cache backend: see `kvorum.integrations.django.cache`."""
