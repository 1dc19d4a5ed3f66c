"""Run as: python with_asyncpg.py CUSTOMER AMOUNT."""

import asyncio
import json
import os
import sys

import asyncpg


async def bill(conn: asyncpg.Connection, customer: str, amount: int) -> None:
    """Commit an invoice and its event, or neither."""
    async with conn.transaction():
        invoice = await conn.fetchval(
            "INSERT INTO invoices (customer, amount) VALUES ($1, $2) RETURNING id", customer, amount
        )
        event = {"type": "invoice.created", "invoice": invoice, "amount": amount}
        await conn.execute(
            "SELECT webhook_publish_json($1, $2::jsonb, tenant => $3, idempotency_key => $4)",
            event["type"],
            json.dumps(event),
            customer,
            f"invoice-{invoice}",
        )
        await conn.execute(
            "UPDATE customers SET credit = credit - $1 WHERE id = $2", amount, customer
        )


async def main() -> None:
    """Bill the customer on the command line."""
    conn = await asyncpg.connect(os.environ["DATABASE_URL"])
    try:
        await bill(conn, sys.argv[1], int(sys.argv[2]))
    finally:
        await conn.close()


asyncio.run(main())
