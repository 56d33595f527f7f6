"""The keys of each recipe (see `kvorum._toolkit.keys`). Nothing here does I/O."""
