"""Run as: python with_asyncpg.py INVOICE CUSTOMER AMOUNT."""

import asyncio
import os
import sys

import asyncpg

from fencepost import apublish


async def bill(conn: asyncpg.Connection, invoice: str, customer: str, amount: int) -> None:
    """Commit an invoice and its event, or neither."""
    async with conn.transaction():
        event = {"type": "invoice.created", "invoice": invoice, "amount": amount}
        await apublish(
            conn, "invoice.created", event, tenant=customer, idempotency_key=f"created-{invoice}"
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
