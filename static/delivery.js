/* A delivery's view. */
"use strict";

/* "Copy as curl" had to ask for the payload first. */
document.addEventListener("htmx:after:swap", () => {
  const button = document.querySelector("[data-copy-now]");
  button?.removeAttribute("data-copy-now");
  button?.focus();
  button?.click();
});

/* An attempt that a person opens comes into view, and does not repeat a request that is shown. */
(() => {
  let opening;
  const show = () => opening?.open && opening.scrollIntoView({ block: "nearest" });
  document.addEventListener("click", ({ target }) => {
    opening = target.closest(".wf summary.wf-row")?.parentElement;
    setTimeout(show);
  });
  document.addEventListener("htmx:after:swap", ({ detail: { ctx } }) => {
    if (!opening || ctx.sourceElement?.parentElement !== opening) return;
    const shown = document.querySelectorAll(".wf li > [open] .request[open]");
    if (shown.length > 1) opening.querySelector(".request").open = false;
    show();
    opening = null;
  });
})();

/* Grows a waterfall's open bars, and refreshes it when they reach the end of the axis. */
document.addEventListener("webhooks:tick", ({ detail: now }) => {
  for (const bar of document.querySelectorAll("[data-grows]")) {
    const { grows, from, room } = bar.dataset;
    // A bar keeps its element across redraws.
    if (bar.drawnFrom !== from) Object.assign(bar, { drawn: now, drawnFrom: from });
    const width = Number(from) + (Number(grows) * (now - bar.drawn)) / 1000;
    bar.setAttribute("width", `${Math.min(width, room)}%`);
    const isDue = width >= room && now - (bar.asked ?? 0) > 5000;
    if (!isDue || document.documentElement.dataset.live === "paused") continue;
    bar.asked = now;
    bar.closest("[data-topic]").dispatchEvent(new CustomEvent("retry"));
  }
});
