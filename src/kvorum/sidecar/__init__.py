"""The sidecar process that observes a member. It runs the Insight service, serves the dashboard's
files, and takes backups. Nothing that happens here delays a client.

The server process starts it, and connects to it through a socket pair
(`kvorum.member.server.sidecar`). It exits when that connection is closed.
"""
