"""The entry point for torchrun. PyTorch loads it for every job, so it imports nothing."""


def get_rendezvous_handler_factory() -> object:
    """Return the function that creates the handler for ``--rdzv-backend=kvorum``."""
    return _create_handler


def _create_handler(params: object) -> object:
    from kvorum.integrations.torch import create_handler

    return create_handler(params)
