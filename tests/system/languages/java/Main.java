// Arguments: the server's URL, a token, and a subscription of acme that has dead letters.
import org.openapitools.client.*;
import org.openapitools.client.api.*;
import org.openapitools.client.model.*;

void main(String[] args) throws Exception {
  var client = new ApiClient().setBasePath(args[0]);
  client.setBearerToken(args[1]);
  var subscriptions = new SubscriptionsApi(client);
  var deliveries = new DeliveriesApi(client);
  var replays = new ReplaysApi(client);

  var made = subscriptions.createSubscription(
      new NewSubscription().name("made").url(URI.create("https://example.com/in")).tenant("acme")
          .eventTypes(List.of("invoice.*")).maxInFlight(3), null);
  subscriptions.updateSubscription(made.getId(), new SubscriptionChange().userAgent("Changed/1"));
  new IngestApi(client).publishEvent("invoice.paid", Map.of("invoice", 7), null, null, "acme", "paid-7", null, null);

  var listed = new ArrayList<Delivery>();
  String after = null;
  do {
    var page = deliveries.listDeliveries(null, after, null, null, null, null, null, null, null, null, null, null, 2, null,
        null, null, null, null, null, null, null, null, List.of(UUID.fromString(args[2])), null, null, null, null);
    listed.addAll(page.getData());
    after = page.getNext();
  } while (after != null);
  IO.println("listed " + listed.size());

  try {
    subscriptions.createSubscription(new NewSubscription().name("bad").url(URI.create("ftp://example.com")), null);
  } catch (ApiException error) {
    var problem = Problem.fromJson(error.getResponseBody());
    IO.println("refused " + problem.getCode() + " " + problem.getField());
  }

  deliveries.readTimeline(listed.get(0).getId());
  deliveries.replayDelivery(listed.get(0).getId(), null, new Reason());
  var filter = new DeliveryFilter().addSubItem(UUID.fromString(args[2])).from("-1h");
  var draft = replays.draftReplay(new ReplayDraft().filter(filter), null);
  var started = replays.startReplay(draft.getId(), new ReplayStart().confirm(draft.getEligible()).reason("fixed"));
  IO.println("replaying " + started.getEligible());
  client.getHttpClient().connectionPool().evictAll();
}
