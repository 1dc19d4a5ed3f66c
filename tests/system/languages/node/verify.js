// Verifies a request with a sender's own library. Standard input: {scheme, secret, headers, body}.
import { readFileSync } from "node:fs";
import { verify } from "@octokit/webhooks-methods";
import "@shopify/shopify-api/adapters/web-api";
import { ApiVersion, LogSeverity, shopifyApi } from "@shopify/shopify-api";

const libraries = {
  github: ({ secret, headers, body }) => verify(secret, body, headers["x-hub-signature-256"]),
  async shopify({ secret, headers, body }) {
    const shopify = shopifyApi({
      apiKey: "key", apiSecretKey: secret, hostName: "localhost", isEmbeddedApp: false,
      apiVersion: ApiVersion.October25, logger: { level: LogSeverity.Error },
    });
    const rawRequest = new Request("http://localhost/", { method: "POST", headers });
    // Unlike the validator of webhooks, this needs none of the headers that name a shop.
    return (await shopify.flow.validate({ rawBody: body, rawRequest })).valid;
  },
};

const cases = JSON.parse(readFileSync(0, "utf8"));
console.log(JSON.stringify(await Promise.all(cases.map((each) => libraries[each.scheme](each)))));
