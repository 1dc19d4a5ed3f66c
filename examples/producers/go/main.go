// go run . CUSTOMER AMOUNT
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strconv"

	"github.com/jackc/pgx/v5"
)

func bill(ctx context.Context, conn *pgx.Conn, customer string, amount int) error {
	// BeginFunc commits if the function returns nil, and rolls back otherwise.
	return pgx.BeginFunc(ctx, conn, func(tx pgx.Tx) error {
		var id int
		err := tx.QueryRow(ctx,
			"INSERT INTO invoices (customer, amount) VALUES ($1, $2) RETURNING id",
			customer, amount).Scan(&id)
		if err != nil {
			return err
		}
		event := map[string]any{"type": "invoice.created", "invoice": id, "amount": amount}
		_, err = tx.Exec(ctx,
			"SELECT webhook_publish_json($1, $2::jsonb, tenant => $3, idempotency_key => $4)",
			event["type"], event, customer, fmt.Sprintf("invoice-%d", id))
		if err != nil {
			return err
		}
		_, err = tx.Exec(ctx, "UPDATE customers SET credit = credit - $1 WHERE id = $2", amount, customer)
		return err
	})
}

func main() {
	ctx := context.Background()
	amount, err := strconv.Atoi(os.Args[2])
	if err != nil {
		log.Fatal(err)
	}
	conn, err := pgx.Connect(ctx, os.Getenv("DATABASE_URL"))
	if err != nil {
		log.Fatal(err)
	}
	defer conn.Close(ctx)
	if err := bill(ctx, conn, os.Args[1], amount); err != nil {
		log.Fatal(err)
	}
}
