"""Simulates the life of a cluster of ``embed.join``: see sim/README.md."""
