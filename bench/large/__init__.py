"""Benchmarks of stores with gigabytes of data: ``--large`` and ``--cold``."""
