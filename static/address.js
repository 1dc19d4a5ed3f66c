/* A page shows its address. To change anything in it, visit() asks the server for the page of
   another address, and changes address and page together, or neither if the request fails.
   Without this script the same links and forms load the same pages. */
"use strict";

(() => {
  const page = document.getElementById("page");
  if (!page) return;
  const TYPED_IN = "input:is(:focus, [open] *):not([type=hidden])";
  const bar = () => document.getElementById("filters");
  const here = () => location.pathname + location.search;
  const valuesOf = (form) => new FormData(form ?? undefined);

  let shown = here();
  let values = valuesOf(bar()); // as the server filled them in for that address
  let latest = null; // the visit that is under way
  let timer;

  /* Fields go back to what the address says, except text that is still being typed. */
  function resetFields() {
    for (const field of bar()?.querySelectorAll("input, select") ?? []) {
      const given = values.getAll(field.name);
      if (field.matches("[type=radio], [type=checkbox]"))
        field.checked = given.includes(field.value);
      else if (given.length === 1 && !field.matches(TYPED_IN)) field.value = given[0];
    }
  }

  /* The last wish wins. */
  function begin() {
    clearTimeout(timer);
    latest = null;
    page.dispatchEvent(new CustomEvent("htmx:abort"));
    page.ariaBusy = "true";
  }

  function arrive(query, how) {
    const filled = [...new URLSearchParams(query)].filter(([, value]) => value);
    const search = `?${new URLSearchParams(filled)}`.replaceAll("%3A", ":");
    shown = location.pathname + (filled.length ? search : "");
    if (shown !== here()) history[how](null, "", shown);
  }

  /* "part" spares the rest of the page, if only that depends on the change. It has an element as
     its "target", and the "url" of the new content, unless there is none. */
  async function visit(query, { part, how = "pushState", show } = {}) {
    begin();
    if (shown !== here()) part = null; // the rest has not followed Back yet
    const mine = (latest = { query, part, how });
    const again = () => visit(query, { part, how, show });
    const swap = part
      ? { target: part.target, swap: "innerMorph" }
      : { target: page, swap: "outerMorph", select: "#page" };
    if (part && !part.url) {
      mine.hasArrived = true;
      arrive(query, how);
      part.target.replaceChildren();
    } else {
      const url = part?.url ?? `${location.pathname}?${query}`;
      await htmx.ajax("GET", url, { source: page, again, ...swap });
    }
    if (latest !== mine) return false;
    latest = page.ariaBusy = null;
    if (shown !== here() && !mine.hasArrived) location.reload(); // Back cannot be taken back
    resetFields();
    if (mine.hasArrived) document.querySelector(show ?? null)?.scrollIntoView();
    page.dispatchEvent(new CustomEvent("webhooks:visited", { bubbles: true, detail: mine }));
    return mine.hasArrived;
  }
  window.visit = visit;

  page.addEventListener("htmx:before:swap", (event) => {
    const { ctx, tasks } = event.detail;
    if (event.target !== page) return;
    if (!latest || ctx.swap === "none") return event.preventDefault();
    latest.hasArrived = true;
    if (latest.part) return arrive(latest.query, latest.how);
    arrive(new URL(ctx.response.raw.url).search, latest.how); // typed times have become instants
    values = valuesOf(tasks[0].fragment.querySelector("#filters"));
  });

  function applyFilters() {
    if (!bar().reportValidity()) return void (page.ariaBusy = null);
    const query = new URLSearchParams(new FormData(bar()));
    for (const field of bar().querySelectorAll("[data-finds]")) query.delete(field.name);
    visit(query);
  }

  document.addEventListener("input", ({ target }) => {
    if (target.form?.id !== "filters") return;
    begin();
    timer = setTimeout(applyFilters, 300);
  });

  document.addEventListener("submit", (event) => {
    if (event.target !== bar()) return;
    event.preventDefault();
    applyFilters();
  });

  /* What was typed into a menu and not applied goes when it closes. */
  page.addEventListener("toggle", ({ target }) => target.open || page.ariaBusy || resetFields(), {
    capture: true,
  });

  /* The same address, from its newest row. */
  function showNewRows(show) {
    const query = new URLSearchParams(location.search);
    for (const cursor of ["after", "before"]) query.delete(cursor);
    visit(query, { how: "replaceState", show });
  }
  window.showNewRows = showNewRows;

  document.addEventListener("click", (event) => {
    const link = event.target.closest("a[data-visit]");
    if (!link || event.ctrlKey || event.metaKey || event.shiftKey || event.altKey) return;
    event.preventDefault();
    if (link.closest("#new-rows")) showNewRows("#results");
    else visit(link.search.slice(1), { show: "#results" });
  });

  /* An empty list has no rows that could shift, so it does not wait to be asked. */
  page.addEventListener("htmx:after:swap", () => {
    if (!page.ariaBusy && page.querySelector("#results:has(> .empty) #new-rows a")) showNewRows();
  });

  for (const name of ["live:tick", "live:resync"]) {
    document.body.addEventListener(name, () => {
      if (!page.ariaBusy && page.querySelector("[data-refills]")) showNewRows();
    });
  }

  addEventListener("popstate", () => {
    if (shown === here() && !page.ariaBusy) return; // only the anchor has changed
    for (const each of document.querySelectorAll("dialog[open]")) each.close();
    for (const each of page.querySelectorAll(".drop[open]")) each.open = false;
    document.activeElement.blur();
    visit(location.search.slice(1), { how: "replaceState" });
  });
  document.addEventListener("webhooks:renewed", () => (shown = here()));
})();
