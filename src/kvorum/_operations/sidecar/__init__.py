"""The sidecar process that observes a member. It runs the Insight service, serves the dashboard's
files, and takes backups. Nothing that happens here delays a client.

The server process starts it, and connects to it through a socket pair
(`kvorum._member.server.sidecar`). It exits when that connection is closed.

The sidecar has a lower priority, and starts when the member is already serving. It reads the
member's database and index itself, so a put costs nothing extra. It maps them read-only, and
releases them after each round of background work, or 10 to 15 seconds after a request. Once per
second, the server reports what is not in the files: a sample of the calls, who wrote each revision,
and how long syncs take.

Requests pass through the server, which checks their permissions. Four are handled at a time, and
clients take turns. Requests to other members also go through the server, because only it has the
connections. If no sidecar responds, ``kvorumctl doctor`` asks the servers for their status and
metrics, and says that some checks were skipped.

`insight` has the statistics and diagnoses, `backup` takes the backups, and `autopilot` runs on the
leader. `dashboard` serves ``ui/``, whose README.txt describes the page.

With ``--ui=off``, and without backups or the autopilot, it only starts when somebody runs a command
such as ``kvorumctl doctor``.
"""
