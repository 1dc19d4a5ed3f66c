/* Filtering replaces only the results, so the links around them follow the address bar.
   This matches dashboard/ui/scope.py. */
"use strict";

document.addEventListener("htmx:after:swap", ({ detail: { ctx } }) => {
  if (ctx.target?.id !== "results") return;
  const others = new URLSearchParams(location.search);
  const scope = new URLSearchParams();
  for (const name of ["tenant", "sub", "from", "to"]) {
    const values = others.getAll(name);
    if (values.length === 1 && values[0]) scope.set(name, values[0]);
    others.delete(name);
  }
  for (const name of ["after", "before"]) others.delete(name);
  for (const link of document.querySelectorAll("[data-scoped]")) link.search = scope;
  const clear = document.getElementById("clear-scope");
  clear.search = others;
  clear.hidden = !String(scope);
  const download = document.getElementById("export");
  if (download) download.search = location.search;
});
