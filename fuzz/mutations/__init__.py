"""Injected bugs that the fuzzer must detect. Only unusual requests trigger them."""

from fuzz.mutations import regressions, synthetic_bugs
from fuzz.mutations.registry import MUTATIONS, InjectableBug

__all__ = ["MUTATIONS", "InjectableBug", "regressions", "synthetic_bugs"]
