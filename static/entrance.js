/* Uses a portal link without leaving it in the history. In a frame, it needs no click. */
"use strict";

(() => {
  const form = document.querySelector("[data-testid=entrance] form");

  async function enter(event) {
    event?.preventDefault();
    form.querySelector("button").disabled = true;
    try {
      const body = new URLSearchParams(new FormData(form));
      const response = await fetch(location.href, {
        method: "POST",
        body,
        headers: { Accept: "application/json" },
      });
      location.replace(response.redirected ? response.url : (await response.json()).url);
    } catch {
      form.submit(); // the server's page says what is wrong
    }
  }

  form.addEventListener("submit", enter);
  if ("framed" in document.documentElement.dataset) enter();
})();
