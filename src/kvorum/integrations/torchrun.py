"""The entry point for torchrun. PyTorch loads it for every job, so it imports nothing."""


def backend() -> object:
    """Return the function that creates the handler for ``--rdzv-backend=kvorum``."""
    return _create


def _create(params: object) -> object:
    from kvorum.integrations.torch import create_handler

    return create_handler(params)
