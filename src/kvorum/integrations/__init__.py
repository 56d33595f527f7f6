"""Connects other frameworks to Kvorum or etcd. Only the module for a framework imports it.

They only adapt. Celery's queues are in `kvorum.recipes.task_queue`, and `kvorum.recipes.space` and
`kvorum.recipes.large_values` keep all integrations within the store's limits.
"""
