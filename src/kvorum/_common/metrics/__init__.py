"""Prometheus metric types, and the definitions of a member's metrics."""
