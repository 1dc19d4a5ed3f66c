/* Live regions keep their content when a refresh fails, and report its age.
   No requests are made while updates are paused. */
"use strict";

(() => {
  const alerts = document.getElementById("alerts");
  const isPaused = () => document.documentElement.dataset.live === "paused";

  function on(name, act) {
    document.addEventListener(`htmx:${name}`, (event) => {
      const ctx = event.detail.ctx;
      const region = ctx?.sourceElement;
      if (region?.dataset?.asOf && act(region, ctx.response, ctx.request) === false)
        event.preventDefault();
    });
  }

  on("before:request", (region, _, request) => {
    // A queued request may date from other rows.
    request.action = region.asked = region.getAttribute("hx-get");
    return !isPaused();
  });
  // Drop responses to requests made before the filter changed.
  on("before:swap", (region) => region.asked === region.getAttribute("hx-get"));
  on("response:error", (region, { status }) => {
    if (status === 403) alerts.textContent = "This page is from an earlier login. Reload it.";
    else if (status !== 401) stale(region, status);
  });
  on("error", (region) => stale(region, "no answer"));

  function stale(region, why) {
    const timeZone = document.documentElement.dataset.zone;
    const time = new Date(region.dataset.asOf).toLocaleTimeString("sv-SE", { timeZone });
    const seen = timeZone === "UTC" ? `${time}Z` : time;
    const next = isPaused() ? "" : " Retrying in 5 s.";
    alerts.textContent = `Could not refresh (${why}). Showing data as of ${seen}.${next}`;
    region.classList.add("stale");
    clearTimeout(region.retry);
    region.retry = setTimeout(() => {
      if (region.isConnected) region.dispatchEvent(new CustomEvent("retry"));
    }, 5_000);
  }

  on("after:request", (region, { status, headers }) => {
    if (status >= 400) return;
    const date = headers.get("date"); // fresh even when the body came from the cache
    if (date) region.dataset.asOf = new Date(date).toISOString();
    if (!region.classList.contains("stale")) return;
    region.classList.remove("stale");
    if (!document.querySelector(".stale")) alerts.textContent = "";
  });
})();
