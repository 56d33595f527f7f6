"""Runs a real Kubernetes control plane on Kvorum while leaders are killed: ``make kubernetes``."""
