"""Tries every fault at every request of an operation, and compares the outcome with a model.

A `Feature` has the operations, and lists `Scenario`s in which to call them. A dry run of a scenario
records its requests. Each *combination* of a request and a fault is then one `trial.Trial`, with
real clients and a real member. `faults` lists what can go wrong, `network` stands between the
clients and the member, `clock` skips all waiting, and `model` judges the results.
"""

from harness.faults.feature import Feature, Scenario, enter, me, other, resolve, third
from harness.faults.model import ANY, Call, Model
from harness.faults.planted_bugs import Bug

__all__ = [
    "ANY",
    "Bug",
    "Call",
    "Feature",
    "Model",
    "Scenario",
    "enter",
    "me",
    "other",
    "resolve",
    "third",
]
