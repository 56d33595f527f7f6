"""The keys of each recipe (see `keys`). Nothing here does I/O."""
