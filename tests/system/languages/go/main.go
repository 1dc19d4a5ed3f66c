// Arguments: the server's URL, a token, and a subscription of acme that has dead letters.
package main

import (
	"context"
	"fmt"
	"net/http"
	"os"

	"example.com/check/api"
	"github.com/google/uuid"
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func ptr[T any](value T) *T { return &value }

func main() {
	ctx, failing := context.Background(), uuid.MustParse(os.Args[3])
	client := must(api.NewClientWithResponses(os.Args[1], api.WithRequestEditorFn(
		func(_ context.Context, request *http.Request) error {
			request.Header.Set("Authorization", "Bearer "+os.Args[2])
			return nil
		})))

	made := must(client.CreateSubscriptionWithResponse(ctx, nil, api.NewSubscription{
		Name: "made", Url: "https://example.com/in", Tenant: ptr("acme"),
		EventTypes: &[]string{"invoice.*"}, MaxInFlight: ptr(3),
	})).JSON201
	must(client.UpdateSubscriptionWithResponse(ctx, made.Id, api.SubscriptionChange{UserAgent: ptr("Changed/1")}))
	must(client.PublishEventWithResponse(ctx, "invoice.paid",
		&api.PublishEventParams{Tenant: ptr("acme"), IdempotencyKey: ptr("paid-7")}, map[string]any{"invoice": 7}))

	var listed []api.Delivery
	for query := (api.ListDeliveriesParams{Sub: &[]uuid.UUID{failing}, Limit: ptr(2)}); ; {
		page := must(client.ListDeliveriesWithResponse(ctx, &query)).JSON200
		listed = append(listed, page.Data...)
		if query.After = page.Next; page.Next == nil {
			break
		}
	}
	fmt.Println("listed", len(listed))

	bad := api.NewSubscription{Name: "bad", Url: "ftp://example.com"}
	problem := must(client.CreateSubscriptionWithResponse(ctx, nil, bad)).ApplicationproblemJSON422
	fmt.Println("refused", problem.Code, *problem.Field)

	must(client.ReplayDeliveryWithResponse(ctx, listed[0].Id, nil, api.Reason{}))
	filter := api.DeliveryFilter{Sub: &[]uuid.UUID{failing}, From: ptr("-1h")}
	draft := must(client.DraftReplayWithResponse(ctx, nil, api.ReplayDraft{Filter: filter})).JSON201
	started := must(client.StartReplayWithResponse(ctx, draft.Id, api.ReplayStart{Confirm: &draft.Eligible, Reason: ptr("fixed")}))
	fmt.Println("replaying", started.JSON200.Eligible)
}
