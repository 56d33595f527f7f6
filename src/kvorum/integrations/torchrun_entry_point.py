"""The entry point for torchrun. PyTorch loads it for every job, so it imports nothing.

The backend leaves the protocol to PyTorch's ``DynamicRendezvousHandler``, and only provides its
storage. It converts the handler's state to JSON and back, which depends on two private classes, so
``make torch`` fails if they gain a field. After an outage, it treats all heartbeats as fresh,
because the nodes would otherwise drop each other.
"""


def get_rendezvous_handler_factory() -> object:
    """Return the function that creates the handler for ``--rdzv-backend=kvorum``."""
    return _create_handler


def _create_handler(params: object) -> object:
    from kvorum.integrations.torch import create_handler

    return create_handler(params)
