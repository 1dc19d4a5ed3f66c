/* Menus: they close as expected, and search for choices.
   Without this script they are plain <details> with form fields. */
"use strict";

(() => {
  const opened = () => document.querySelector(".drop[open]");

  function close(drop, keepsFocus) {
    drop.open = false;
    if (keepsFocus) drop.querySelector("summary").focus();
  }

  function find(field) {
    const data = new FormData(field.form);
    const query = new URLSearchParams(
      ["tenant", "sub", field.name].map((name) => [name, data.get(name) ?? ""]),
    );
    const target = field.parentElement.querySelector("[data-found]");
    return htmx.ajax("GET", `${field.dataset.finds}?${query}`, {
      source: target,
      target,
      swap: "innerHTML",
    });
  }

  /* Late matches would replace the choice that is being made, or undo the one that was made. */
  document.addEventListener("htmx:before:swap", (event) => {
    const isInUse = ":is(:active, :focus-within, .drop:not([open]) *)";
    if (event.target.matches?.(`[data-found]${isInUse}`)) event.preventDefault();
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
      if (!drop.open || !field) return;
      field.focus();
      if (field.dataset.finds) find(field);
    },
    true,
  );

  let edited; // the menu of the last change
  for (const type of ["input", "submit"]) {
    document.addEventListener(type, ({ target }) => {
      if (!target.closest?.(".filters")) return;
      edited = opened();
      if (type === "submit" && edited) close(edited, true);
    });
  }

  /* A refused value opens its menu again. */
  document.addEventListener("htmx:response:error", ({ detail: { ctx } }) => {
    if (ctx.target?.id !== "page" || ctx.response.status !== 422 || !edited) return;
    document.querySelector(".menu > .fault")?.remove();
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
