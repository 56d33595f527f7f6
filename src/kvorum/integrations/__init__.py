"""Connects other frameworks to Kvorum or etcd. Only the module for a framework imports it.

They only adapt. Celery's queues, and what keeps all integrations within the store's limits, are in
`kvorum._toolkit`.
"""
