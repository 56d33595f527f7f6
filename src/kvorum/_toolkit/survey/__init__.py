"""Reads what the recipes are doing from their keys, for the dashboard, ``kvorumctl queues`` and the
metrics. This package runs in a member's sidecar, does no I/O of its own, and is not public.

It only explains keys that have a description (`kvorum._toolkit.descriptions`), and never reads a
job or a task. Whoever changes the keys of a recipe must change its module here.
"""
