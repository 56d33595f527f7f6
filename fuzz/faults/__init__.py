"""Faults that the fuzzer has to find. Each shows only for requests that take some imagination."""

from fuzz.faults import fixed, invented
from fuzz.faults.plant import MUTATIONS, Mutation

__all__ = ["MUTATIONS", "Mutation", "fixed", "invented"]
