"""A scheduler for Celery beat with failover."""
