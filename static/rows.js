/* Grows the timelines of unfinished deliveries, on the scale of dashboard/charts/rows.py. */
"use strict";

document.addEventListener("webhooks:tick", ({ detail: now }) => {
  if (document.documentElement.dataset.live === "paused") return;
  const place = (seconds) => Math.log1p(Math.max(0, seconds) / 0.25);
  for (const strip of document.querySelectorAll("[data-received]")) {
    const seconds = (now - Date.parse(strip.dataset.received)) / 1000;
    const x = Math.min(
      100,
      (100 * place(seconds)) / place(strip.closest("[data-end]").dataset.end),
    );
    for (const part of strip.querySelectorAll("[data-now]"))
      part.setAttribute(part.dataset.now, `${x}%`);
  }
});
