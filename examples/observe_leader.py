"""Print the current leader, and each new one, until Ctrl-C."""

from kvorum import Client

with Client() as db:
    for leader in db.leaders("scheduler"):  # the current leader, then each new one
        print(leader.text if leader else "nobody")
