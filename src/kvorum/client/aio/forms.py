"""The counterpart of `kvorum.client.blocking.forms`."""


class Form:
    """The base class of async context managers."""
