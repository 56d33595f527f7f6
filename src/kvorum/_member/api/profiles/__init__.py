"""Profiles of a running member's CPU time and memory, for /debug/pprof/.

``cpu`` and ``heap`` create a profile (``profile_data``), which ``pprof`` encodes for ``go tool
pprof``. From outside the process, py-spy does the same without the member's help.

For CPU profiles, a thread inspects the others. ``sys.setprofile``, and therefore cProfile, would
halve the member's speed.

Taking a profile slows the member down by a few percent. Time spent in compiled modules is
attributed to their callers, unless the member runs with ``KVORUM_NO_EXTENSIONS=1``, which is
slower.
"""
