/* A form that writes is sent once, however it is clicked. */
"use strict";

(() => {
  const PATIENCE = 10_000; // a download never leaves the page
  let sent = new WeakMap();

  document.addEventListener(
    "click",
    (event) => {
      const clicked = event.target.closest("button, input, label");
      const control = clicked?.control ?? clicked;
      if (event.detail < 2 || control?.form?.method !== "post") return;
      if (control.type !== "submit" && !control.matches("[hx-trigger=change] *")) return;
      event.preventDefault();
      event.stopPropagation();
    },
    true,
  );

  /* On the window, it comes after the scripts that send a form themselves. */
  addEventListener("submit", (event) => {
    const { target: form, submitter, timeStamp } = event;
    if (event.defaultPrevented || form.method !== "post") return;
    if (timeStamp - sent.get(submitter ?? form) < PATIENCE) event.preventDefault();
    else sent.set(submitter ?? form, timeStamp);
  });
  addEventListener("pageshow", () => (sent = new WeakMap()));

  /* A form that saves itself shows what is stored again, if that failed. */
  for (const name of ["htmx:error", "htmx:response:error"]) {
    document.addEventListener(name, ({ target }) => {
      if (target.matches?.("form[hx-trigger=change]")) target.reset();
    });
  }
})();
