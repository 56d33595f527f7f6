"""Code shared by the two processes of a member.

The server process serves clients and takes part in consensus. The sidecar process
(`kvorum._operations.sidecar`) observes the member: statistics, diagnoses, the dashboard and
backups. Nothing that happens there delays a client.
"""
