"""Runs a member in a process of its own, for the command ``kvorum`` and for ``embed.join``."""
