// A receiver for /BEHAVIOUR/ID, which writes the digest of what it read to $REPORTS/ID.
const crypto = require("node:crypto");
const fs = require("node:fs");
const http = require("node:http");
const https = require("node:https");

const { PORT, REPORTS, PEM, TLS } = process.env;

function receive(request, response) {
  const [, behaviour, id] = request.url.split("/");
  if (behaviour === "refuse" || behaviour === "ignore") {
    response.writeHead(behaviour === "refuse" ? 413 : 200, { Connection: "close" }).end();
    return;
  }
  const hash = crypto.createHash("sha256");
  request.on("data", (chunk) => hash.update(chunk));
  request.on("end", () => {
    fs.writeFileSync(`${REPORTS}/${id}`, hash.digest("hex"));
    if (behaviour === "read") response.end("ok");
  });
  if (behaviour === "answer-first") response.end("ok");
  if (behaviour === "echo") request.pipe(response);
}

const pem = fs.readFileSync(PEM);
const options = { cert: pem, key: pem, minVersion: TLS, maxVersion: TLS };
const server = TLS ? https.createServer(options, receive) : http.createServer(receive);
server.listen(PORT, "127.0.0.1");
