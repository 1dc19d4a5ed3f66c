/* The page follows one redirect. An ended session sends one to each live region, and a double click may get two. */
"use strict";

(() => {
  let typedIn = null;
  let redirected = -Infinity;

  addEventListener("pageshow", () => (redirected = -Infinity));

  document.addEventListener("input", ({ target }) => {
    if (target.form?.method === "post" && !target.matches("[type=checkbox]")) typedIn = target;
  });

  function hidePayloads() {
    for (const each of document.querySelectorAll("[data-readable]")) each.remove();
  }

  /* A frame could not log in again. It stays only for the sake of what was typed. */
  document.addEventListener("webhooks:out", () => {
    if (typedIn?.offsetParent) hidePayloads();
    else location.reload();
  });

  document.addEventListener("htmx:before:response", (event) => {
    const { response, sourceElement } = event.detail.ctx;
    if (!response.headers.has("HX-Redirect")) return;
    if (response.status === 401 && typedIn?.offsetParent && "asOf" in sourceElement.dataset) {
      event.preventDefault();
      hidePayloads();
      document.getElementById("alerts").textContent =
        "Your session has ended, so this form cannot be saved. Copy what you typed, then reload.";
    } else if (event.timeStamp - redirected < 5_000) {
      event.preventDefault(); // a second redirect would abort the first
    } else redirected = event.timeStamp;
  });
})();
