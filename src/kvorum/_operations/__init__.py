"""What runs beside a member, so that a fault in it cannot stop the member's requests.

`sidecar` is a member's second process, with statistics, diagnoses, the dashboard and the autopilot.
It takes backups, whose archive is defined in `backup`. `proxy` has the TCP gateway and the gRPC
proxy.
"""
