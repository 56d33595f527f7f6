"""Kvorum's test suite. CONTRIBUTING.md explains how it is organized."""
