"""Servers, clients and helpers that the tests share with `fuzz` and `bench`."""
