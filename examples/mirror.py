"""A local copy of some keys that is kept up to date."""

from kvorum import Client

# behaves like a dictionary, and needs no requests to read
with Client() as db, db.namespace("flag/").mirror(on_change=print) as flags:
    revision = db.put("flag/dark", "on")
    flags.wait(revision)  # wait until the copy includes this write
    print(flags["dark"].text, flags.age)  # seconds since it was last known to be up to date
