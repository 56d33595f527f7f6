"""What is wrong with a cluster, and what to do about it.

Each rule is a pure function that takes a `ClusterState` and yields findings. It makes no requests,
and has no state or clock. This makes rules easy to test, and lets ``kvorumctl doctor`` apply them
itself when no member can. `rule_engine` lists all rules.

Only these rules decide what is marked as a problem, so new thresholds belong here.
"""
