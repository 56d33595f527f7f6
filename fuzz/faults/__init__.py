"""Injected bugs that the fuzzer must detect. Only unusual requests trigger them."""

from fuzz.faults import fixed, invented
from fuzz.faults.plant import MUTATIONS, Mutation

__all__ = ["MUTATIONS", "Mutation", "fixed", "invented"]
