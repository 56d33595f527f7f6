"""The tests. CONTRIBUTING.md explains their layout."""
