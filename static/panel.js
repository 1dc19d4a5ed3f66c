/* Opens a row's delivery beside its list, and keeps it in the address as ?open=.
   Without this script a row leads to the delivery's page. */
"use strict";

(() => {
  const panel = document.getElementById("panel");
  const ROWS = ".rows tbody tr:not(.unsent)";
  const rowOf = (id) => document.getElementById(`row-${id}`);

  function mark() {
    const row = rowOf(panel.dataset.open);
    for (const other of document.querySelectorAll("tr[aria-current]"))
      other.removeAttribute("aria-current");
    row?.setAttribute("aria-current", "true");
  }

  function remember(id) {
    const url = new URL(location.href);
    if (id) url.searchParams.set("open", id);
    else url.searchParams.delete("open");
    panel.dataset.open = id;
    history.replaceState(history.state, "", url);
    panel.hidden = !id;
    mark();
  }

  /* The next delivery opens what this one had open. */
  function open(id) {
    const has = (selector) => panel.querySelector(selector);
    const tab = has("#trail[open]") ? "audit" : has(".wf li > [open]") ? "payload" : "";
    remember(id);
    panel.focus({ preventScroll: true });
    const scope = document.querySelector("[data-scoped]").search.replace("?", "&");
    const url = `${document.documentElement.dataset.prefix ?? ""}/_f/deliveries/${id}/panel?tab=${tab}${scope}`;
    htmx.ajax("GET", url, { source: panel, target: panel, swap: "innerHTML" });
  }

  function close() {
    const link = rowOf(panel.dataset.open)?.querySelector("[data-main]");
    remember("");
    panel.replaceChildren();
    link?.focus();
  }

  document.addEventListener("click", (event) => {
    const { target } = event;
    const step = target.closest("#panel [data-step]")?.dataset.step;
    if (step) {
      const rows = [...document.querySelectorAll(ROWS)];
      // A shared address may name a delivery that the list does not show.
      const here = rows.indexOf(rowOf(panel.dataset.open));
      const row = rows[here < 0 ? 0 : here + (step === "next" ? 1 : -1)];
      return row?.querySelector("[data-main]").click();
    }
    if (target.closest("#panel [data-shut]")) return close();
    if (event.ctrlKey || event.metaKey || event.shiftKey || event.altKey) return;
    const row = target.closest(ROWS);
    if (!row || target.closest("input, a:not([data-main])")) return;
    // On a phone it would cover the list, and Back should lead there.
    if (panel.hidden && innerWidth < 720)
      return target.closest("a") || row.querySelector("[data-main]").click();
    event.preventDefault();
    row.scrollIntoView({ block: "nearest" });
    open(row.id.slice("row-".length));
  });

  document.addEventListener(
    "keydown",
    (event) => {
      if (event.key !== "Escape" || panel.hidden || event.defaultPrevented) return;
      if (!document.querySelector("dialog[open]")) close();
    },
    true,
  );

  /* A refresh of the rows drops the mark, and another filter or page replaces the address. */
  document.addEventListener("htmx:after:swap", ({ detail: { ctx } }) => {
    if (panel.hidden) return;
    if (ctx.target?.id === "results") remember(panel.dataset.open);
    else mark();
  });

  if (panel.dataset.open) open(panel.dataset.open);
})();
