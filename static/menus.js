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
      const [from, to] = ["from_at", "to_at"].map((name) =>
        field.form.elements[name].value.replace("T", " "),
      );
      text = from ? `${from} to ${to || "now"}` : to ? `Before ${to}` : text;
    }
    drop.querySelector("[data-value]").textContent = text;
  }

  function find(field) {
    const data = new FormData(field.form);
    const query = new URLSearchParams(
      ["tenant", "sub", field.name].map((name) => [name, data.get(name) ?? ""]),
    );
    const target = field.parentElement.querySelector("[hx-sync]");
    return htmx.ajax("GET", `${field.dataset.finds}?${query}`, {
      source: target,
      target,
      swap: "innerHTML",
    });
  }

  /* Late matches would replace the choice that is being made, or undo the one that was made. */
  document.addEventListener("htmx:before:swap", (event) => {
    const isInUse = ":is(:active, :focus-within, .drop:not([open]) *)";
    if (event.target.matches?.(`.menu > [hx-sync]${isInUse}`)) event.preventDefault();
  });

  /* Typing in a picker's search field does not change the filter. */
  document.addEventListener(
    "input",
    (event) => {
      const field = event.target;
      if (!field.dataset?.finds) return;
      event.stopPropagation();
      clearTimeout(field.timer);
      field.timer = setTimeout(() => find(field), 150);
    },
    true,
  );

  document.addEventListener(
    "toggle",
    ({ target: drop }) => {
      if (!drop.matches?.(".drop[data-shows]")) return;
      const field = drop.querySelector(".menu > input");
      if (!drop.open && field?.dataset.finds) field.value = "";
      if (!drop.open || !field) return;
      field.focus();
      if (field.dataset.finds) find(field);
    },
    true,
  );

  let edited; // the menu of the last change
  for (const type of ["input", "submit"]) {
    document.addEventListener(type, ({ target }) => {
      const form = target.closest?.(".filters");
      if (!form) return;
      edited = opened();
      if (!form.hasAttribute("hx-get")) form.querySelectorAll("[data-shows]").forEach(showValue);
      if (type === "submit" && edited) close(edited, true);
    });
  }

  /* Buttons show only what was applied. A refused value opens its menu again. */
  document.addEventListener("htmx:after:request", ({ detail: { ctx } }) => {
    const form = ctx.sourceElement;
    if (!form?.matches?.(".filters")) return;
    form.querySelector(".menu > .fault")?.remove();
    if (ctx.response.status < 400) return form.querySelectorAll("[data-shows]").forEach(showValue);
    if (ctx.response.status !== 422 || !edited) return;
    const fault = Object.assign(document.createElement("p"), {
      className: "fault",
      textContent: ctx.text.slice(0, 300),
    });
    edited.querySelector(".menu").append(fault);
    edited.open = true;
  });

  document.addEventListener("click", ({ target, detail }) => {
    const drop = opened();
    // The click that opens the time range also starts its From field, unless that would bring up a keyboard.
    const from =
      detail &&
      target.closest(".range:not([open]) > summary")?.parentElement.querySelector("[name=from_at]");
    if (from && matchMedia("(pointer: fine)").matches)
      setTimeout(() => from.focus({ preventScroll: true }));
    if (!drop || target.hidden) return; // Enter clicks the form's hidden button
    if (!drop.contains(target)) close(drop);
    // Arrow keys also click a radio button, with a detail of 0.
    else if (detail && target.matches("[type=radio]:not([value=custom])")) close(drop, true);
    else if (target.closest("a.item")) close(drop, true);
  });

  document.addEventListener("focusin", ({ target }) => {
    if (opened() && !opened().contains(target) && target.id !== "main") close(opened());
  });

  document.addEventListener(
    "keydown",
    async (event) => {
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
    },
    true,
  );
})();
