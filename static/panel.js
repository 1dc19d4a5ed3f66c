/* Opens a row's delivery beside its list, as the address's ?open= says.
   Without this script a row leads to the delivery's page. */
"use strict";

(() => {
  const panel = document.getElementById("panel");
  const ROWS = ".rows tbody tr:not(.unsent)";
  const openRow = () =>
    document.getElementById(`row-${new URLSearchParams(location.search).get("open")}`);

  function mark() {
    panel.hidden = !panel.childElementCount;
    for (const row of document.querySelectorAll(ROWS))
      row.ariaCurrent = row === openRow() ? "true" : null;
  }

  /* Without a row, it closes. The list is left alone, since new rows would shift it. */
  async function show(row) {
    const link = (row ?? openRow())?.querySelector("[data-main]");
    const id = row?.id.slice("row-".length) ?? "";
    const query = new URLSearchParams(location.search);
    query.set("open", id);
    link?.focus();
    const url = id && `${document.documentElement.dataset.prefix ?? ""}/_f/deliveries/${id}/panel`;
    const part = { target: panel, url };
    if (await visit(query, { part, how: "replaceState" })) panel.focus({ preventScroll: true });
  }

  document.addEventListener("click", (event) => {
    const { target } = event;
    const step = target.closest("#panel [data-step]")?.dataset.step;
    if (step) {
      const rows = [...document.querySelectorAll(ROWS)];
      // A shared address may name a delivery that the list does not show.
      const here = rows.indexOf(openRow());
      const row = rows[here < 0 ? 0 : here + (step === "next" ? 1 : -1)];
      return row && show(row);
    }
    if (target.closest("#panel [data-shut]")) return show(null);
    if (event.ctrlKey || event.metaKey || event.shiftKey || event.altKey) return;
    const row = target.closest(ROWS);
    if (!row || target.closest("input, a:not([data-main])")) return;
    // On a phone it would cover the list, and Back should lead there.
    if (panel.hidden && innerWidth < 720)
      return target.closest("a") || row.querySelector("[data-main]").click();
    event.preventDefault();
    show(row);
  });

  document.addEventListener(
    "keydown",
    (event) => {
      if (event.key !== "Escape" || panel.hidden || event.defaultPrevented) return;
      if (!document.querySelector("dialog[open]")) show(null);
    },
    true,
  );

  for (const name of ["htmx:after:swap", "webhooks:visited"]) document.addEventListener(name, mark);
  mark();
})();
