/* Filtering replaces only the results, so the links around them follow the response's scope. */
"use strict";

document.addEventListener("htmx:after:swap", ({ detail: { ctx } }) => {
  const scope = ctx.response?.headers.get("X-Scope");
  if (typeof scope !== "string") return;
  for (const link of document.querySelectorAll("[data-scoped]")) link.search = scope;
  const count = document.getElementById("nav-dlq");
  const url = `${count.getAttribute("hx-get").split("?")[0]}?${scope}`;
  count.setAttribute("hx-get", url);
  htmx.ajax("GET", url, { source: count, target: count, swap: "outerMorph" });
  const clear = document.getElementById("clear-scope");
  if (clear)
    Object.assign(clear, { href: ctx.response.headers.get("X-Without-Scope"), hidden: !scope });
  const download = document.getElementById("export");
  if (download) download.search = location.search;
});
