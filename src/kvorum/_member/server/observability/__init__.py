"""Metrics and log lines about the latency of requests and watches."""
