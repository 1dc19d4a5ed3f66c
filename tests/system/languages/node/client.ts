// Arguments: the server's URL, a token, and a subscription of acme that has dead letters.
import createClient from "openapi-fetch";
import type { paths } from "./schema.js";

const [baseUrl, token, failing] = process.argv.slice(2);
const api = createClient<paths>({ baseUrl, headers: { Authorization: `Bearer ${token}` } });

function must<T>({ data, error }: { data?: T; error?: unknown }): T {
  if (data === undefined) throw new Error(JSON.stringify(error));
  return data;
}

const made = must(await api.POST("/api/v1/subscriptions", {
  body: { name: "made", url: "https://example.com/in", tenant: "acme", event_types: ["invoice.*"], max_in_flight: 3 },
}));
must(await api.PATCH("/api/v1/subscriptions/{subscription_id}", {
  params: { path: { subscription_id: made.id } },
  body: { user_agent: "Changed/1" },
}));
must(await api.POST("/api/v1/events/{event}", {
  params: { path: { event: "invoice.paid" }, query: { tenant: "acme" }, header: { "Idempotency-Key": "paid-7" } },
  body: { invoice: 7 },
}));

const ids: string[] = [];
let after: string | undefined;
do {
  const page = must(await api.GET("/api/v1/deliveries", { params: { query: { sub: [failing], limit: 2, after } } }));
  ids.push(...page.data.map((each) => each.id));
  after = page.next ?? undefined;
} while (after);
console.log("listed", ids.length);

const { error } = await api.POST("/api/v1/subscriptions", { body: { name: "bad", url: "ftp://example.com" } });
console.log("refused", error?.code, error?.field);

must(await api.POST("/api/v1/deliveries/{delivery_id}/replay", { params: { path: { delivery_id: ids[0] } } }));
const draft = must(await api.POST("/api/v1/replays", { body: { filter: { sub: [failing], from: "-1h" } } }));
const started = must(await api.POST("/api/v1/replays/{replay_id}/start", {
  params: { path: { replay_id: draft.id } },
  body: { confirm: draft.eligible, reason: "fixed" },
}));
console.log("replaying", started.eligible);

must(await api.POST("/api/v1/event-types", { body: { name: "invoice.paid", schema: { type: "object" } } }));
