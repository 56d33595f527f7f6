"""Runs etcd's own test suites, unmodified, against Kvorum: ``make conformance``."""
