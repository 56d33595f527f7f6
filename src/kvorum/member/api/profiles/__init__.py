"""Profiles of a running member's CPU time and memory, for /debug/pprof/.

``cpu`` and ``heap`` create a profile (``profile_data``), which ``pprof`` encodes for ``go tool
pprof``. From outside the process, py-spy does the same without the member's help.

For CPU profiles, a thread inspects the others. ``sys.setprofile``, and therefore cProfile, would
halve the member's speed.
"""
