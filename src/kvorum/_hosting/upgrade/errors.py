"""The error of a conversion."""


class UpgradeError(Exception):
    """Raised when data cannot be converted. The original is unchanged, and the message is meant for
    users."""
