"""Python client for the HTTP API: ``pip install 'fencepost[client]'``.

    with Fencepost("https://hooks.example.com", token="fp_…") as fencepost:
        fencepost.publish("invoice.paid", {"invoice": 1})
        for delivery in fencepost.deliveries.list(state="dlq"):
            print(delivery["id"], delivery["last_error"])

Methods return dictionaries whose types are declared in ``fencepost.shapes``.
"""

from fencepost.client.connection import (
    ApiError,
    ConflictError,
    ForbiddenError,
    InvalidRequestError,
    NoAnswerError,
    NotFoundError,
    TooManyRequestsError,
    UnauthenticatedError,
    UnavailableError,
)
from fencepost.client.fencepost import Fencepost
from fencepost.events import NewEvent

__all__ = [
    "ApiError",
    "ConflictError",
    "Fencepost",
    "ForbiddenError",
    "InvalidRequestError",
    "NewEvent",
    "NoAnswerError",
    "NotFoundError",
    "TooManyRequestsError",
    "UnauthenticatedError",
    "UnavailableError",
]
