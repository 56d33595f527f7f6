"""Deterministic simulation of a cluster in a single process. See README.md."""
