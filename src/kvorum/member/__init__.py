"""A cluster member: everything that serves requests, from the listeners to the files on disk."""
