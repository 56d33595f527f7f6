"""Reads bolt files, the format of etcd's databases and backups.

``layout`` defines the pages, and ``reader`` reads them with the help of ``trees``. The client
needs these to find the revision of a backup. Only the server writes such files, with
`kvorum._member.snap`.
"""
