"""Compares the Python API on ``embed.local`` with redis-py: ``python -m bench.api``."""
