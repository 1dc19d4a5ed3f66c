"""Former location of ``make_transport``."""

from fencepost.worker.transport import make_transport

__all__ = ["make_transport"]
