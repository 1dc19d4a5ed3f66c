"""Run as: python with_asyncpg.py INVOICE CUSTOMER AMOUNT."""

import asyncio
import json
import os
import sys

import asyncpg


async def bill(conn: asyncpg.Connection, invoice: str, customer: str, amount: int) -> None:
    """Commit an invoice and its event, or neither."""
    async with conn.transaction():
        event = {"type": "invoice.created", "invoice": invoice, "amount": amount}
        await conn.execute(
            "SELECT webhook_publish_json($1, $2::jsonb, tenant => $3, idempotency_key => $4)",
            event["type"],
            json.dumps(event),
            customer,
            f"created-{invoice}",
        )
        await conn.execute(
            "INSERT INTO invoices VALUES ($1, $2, $3) ON CONFLICT DO NOTHING",
            invoice,
            customer,
            amount,
        )


async def main() -> None:
    """Bill the customer on the command line."""
    conn = await asyncpg.connect(os.environ["DATABASE_URL"])
    try:
        await bill(conn, sys.argv[1], sys.argv[2], int(sys.argv[3]))
    finally:
        await conn.close()


asyncio.run(main())
