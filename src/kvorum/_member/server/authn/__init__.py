"""Identifies the users who make requests, by tokens, certificates and passwords. What a user may do
is decided in `kvorum._member.auth` and `kv.permissions`."""
