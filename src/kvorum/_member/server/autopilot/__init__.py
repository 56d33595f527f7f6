"""The server's part of ``--autopilot``. Without that flag, this package is not even imported.

Every member reports on itself (`agent`, `measurements`). The leader collects the reports for its
sidecar, and carries out what the sidecar decides, unless the decision is out of date (`executor`).
"""
