"""Runs etcd's own unmodified test suites against Kvorum. Use ``make conformance`` to start them."""
