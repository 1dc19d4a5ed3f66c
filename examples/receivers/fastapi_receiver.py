"""A receiver in FastAPI, with psycopg: ``uvicorn fastapi_receiver:app`` in this folder.

Set ``DATABASE_URL`` to a database with the tables from ``tables.py``, and ``WEBHOOK_SECRETS`` to
the signing secrets, separated by spaces.
"""

import json
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from fastapi import FastAPI, Request
from fastapi.responses import PlainTextResponse
from psycopg import AsyncConnection
from psycopg_pool import AsyncConnectionPool

from fencepost.receiver import Inbox, RefusedError, verify

SECRETS = os.environ["WEBHOOK_SECRETS"].split()

pool = AsyncConnectionPool(os.environ["DATABASE_URL"], open=False)


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    """Keep connections open while the application runs."""
    async with pool:
        yield


app = FastAPI(lifespan=lifespan)


@app.post("/webhooks", status_code=204)
async def receive(request: Request) -> None:
    """Handle an event exactly once."""
    body = await request.body()
    verify(body, request.headers, SECRETS)
    async with pool.connection() as conn:
        if await Inbox(conn).aonce(request.headers):
            await act(conn, json.loads(body))


@app.exception_handler(RefusedError)
async def refuse(_: Request, error: RefusedError) -> PlainTextResponse:
    """Respond with the reason, which appears on the delivery's timeline."""
    return PlainTextResponse(str(error), error.status)


async def act(conn: AsyncConnection, event: dict[str, Any]) -> None:
    """Apply the event, in the same transaction as its inbox record."""
    if event["type"] == "invoice.paid":
        await conn.execute("INSERT INTO payments VALUES (%(invoice)s, %(amount)s)", event)
