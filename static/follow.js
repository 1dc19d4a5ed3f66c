/* "Follow" mode: loads new rows automatically. It pauses, and says why, while that would move
   rows that the reader is using. */
"use strict";

(() => {
  const KEY = "webhooks.follow";
  const root = document.documentElement;
  const kept = "portal" in root.dataset ? {} : sessionStorage; // as in live.js
  const has = (selector) => document.querySelector(selector);
  const status = has("#follow-status");

  function whyPaused() {
    if (root.dataset.live === "paused") return "live updates are paused.";
    if (has("dialog[open]")) return "a dialog is open.";
    if (has("#panel:not([hidden])")) return "a delivery is open.";
    if (has("#rows input:checked")) return "rows are selected.";
    if (has("#results").getBoundingClientRect().top < -1) return "scroll to the top to resume.";
    if (has("#rows :focus")) return "a row has the focus.";
    // A touch screen keeps :hover on the last row that was touched.
    if (has("#rows:hover") && matchMedia("(hover)").matches) return "the pointer is over the list.";
    return "";
  }

  function follow() {
    const box = has("#follow");
    const isOn = box && kept[KEY] === "1";
    if (box) box.checked = isOn;
    const why = isOn ? whyPaused() : "";
    const text = why && `Follow paused: ${why}`;
    if (status.textContent !== text) status.textContent = text;
    if (isOn && !why && has("#page:not([aria-busy]) #new-rows a")) showNewRows();
  }

  document.addEventListener("change", (event) => {
    if (event.target.id === "follow") kept[KEY] = event.target.checked ? "1" : "0";
    follow();
  });
  document.addEventListener("htmx:after:swap", follow);
  for (const name of ["scroll", "focusin", "focusout", "pointerover", "click", "keyup", "close"]) {
    document.addEventListener(name, () => setTimeout(follow), { capture: true, passive: true });
  }
  follow();
})();
