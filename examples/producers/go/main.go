// go run . INVOICE CUSTOMER AMOUNT
package main

import (
	"context"
	"log"
	"os"
	"strconv"

	"github.com/jackc/pgx/v5"
)

func bill(ctx context.Context, conn *pgx.Conn, id, customer string, amount int) error {
	// BeginFunc commits if the function returns nil, and rolls back otherwise.
	return pgx.BeginFunc(ctx, conn, func(tx pgx.Tx) error {
		event := map[string]any{"type": "invoice.created", "invoice": id, "amount": amount}
		_, err := tx.Exec(ctx,
			"SELECT webhooks.webhook_publish_json($1, $2::jsonb, tenant => $3, idempotency_key => $4)",
			event["type"], event, customer, "created-"+id)
		if err != nil {
			return err
		}
		_, err = tx.Exec(ctx,
			"INSERT INTO invoices (id, customer, amount) VALUES ($1, $2, $3) ON CONFLICT DO NOTHING",
			id, customer, amount)
		return err
	})
}

func main() {
	ctx := context.Background()
	amount, err := strconv.Atoi(os.Args[3])
	if err != nil {
		log.Fatal(err)
	}
	conn, err := pgx.Connect(ctx, os.Getenv("DATABASE_URL"))
	if err != nil {
		log.Fatal(err)
	}
	defer conn.Close(ctx)
	if err := bill(ctx, conn, os.Args[1], os.Args[2], amount); err != nil {
		log.Fatal(err)
	}
}
