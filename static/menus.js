/* Menus: they close as expected, show the value that was chosen, and search for choices.
   Without this script they are plain <details> with form fields. */
"use strict";

(() => {
  const opened = () => document.querySelector(".drop[open]");

  function close(drop, keepsFocus) {
    drop.open = false;
    if (keepsFocus) drop.querySelector("summary").focus();
  }

  /* The wording of a custom range matches dashboard/ui/window.py. */
  function showValue(drop) {
    const { shows } = drop.dataset;
    const field = drop.querySelector(`[name=${shows}]:is(:checked, :not([type=radio]))`);
    let text = field.type === "radio" ? field.parentElement.textContent : field.value || "All";
    if (shows === "from" && field.value === "custom") {
      const [from, to] = ["from_at", "to_at"].map((name) => field.form.elements[name].value.replace("T", " "));
      text = from ? `${from} to ${to || "now"}` : to ? `Before ${to}` : text;
    }
    drop.querySelector("[data-value]").textContent = text;
  }

  function find(field) {
    const data = new FormData(field.form);
    const query = new URLSearchParams(["tenant", "sub", field.name].map((name) => [name, data.get(name) ?? ""]));
    const target = field.parentElement.lastElementChild;
    return htmx.ajax("GET", `${field.dataset.finds}?${query}`, { source: target, target, swap: "innerHTML" });
  }

  /* Typing in a picker's search field does not change the filter. */
  document.addEventListener("input", (event) => {
    const field = event.target;
    if (!field.dataset?.finds) return;
    event.stopPropagation();
    clearTimeout(field.timer);
    field.timer = setTimeout(() => find(field), 150);
  }, true);

  document.addEventListener("toggle", ({ target: drop }) => {
    if (!drop.matches?.(".drop[data-shows]")) return;
    const field = drop.querySelector(".menu > input");
    if (!drop.open && field?.dataset.finds) field.value = "";
    if (!drop.open || !field) return;
    field.focus();
    if (field.dataset.finds) find(field);
  }, true);

  for (const type of ["input", "submit"]) {
    document.addEventListener(type, ({ target }) => {
      const form = target.closest?.(".filters");
      form?.querySelectorAll("[data-shows]").forEach(showValue);
      if (form && type === "submit" && opened()) close(opened(), true);
    });
  }

  document.addEventListener("click", ({ target, detail }) => {
    const drop = opened();
    if (!drop) return;
    if (!drop.contains(target)) close(drop);
    // Arrow keys also click a radio button, with a detail of 0.
    else if (detail && target.matches("[type=radio]:not([value=custom])")) close(drop, true);
    else if (target.closest("a.item")) close(drop, true);
  });

  document.addEventListener("focusin", ({ target }) => {
    if (opened() && !opened().contains(target) && target.id !== "main") close(opened());
  });

  document.addEventListener("keydown", async (event) => {
    const { key, target } = event;
    const drop = opened();
    if (drop && key === "Escape") {
      event.preventDefault();
      event.stopImmediatePropagation();
      close(drop, true);
    } else if (target.dataset?.finds && key === "ArrowDown") {
      event.preventDefault();
      drop.querySelector(":checked").focus();
    } else if (target.dataset?.finds && key === "Enter") {
      event.preventDefault();
      clearTimeout(target.timer);
      await find(target);
      const first = target.value && drop.querySelector("[data-match]");
      if (!first) return;
      first.click();
      close(drop, true);
    }
  }, true);

  // On a phone the navigation is one row that scrolls.
  const current = document.querySelector(".side .nav [aria-current]");
  if (current) current.parentNode.scrollLeft = current.offsetLeft - 96;
})();
