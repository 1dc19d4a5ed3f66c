/* From and To wait for Apply, because a half-typed time must not submit the form. */
"use strict";

(() => {
  /* WebKit empties a half-typed field only if it had a value, and must then be made to check it again. */
  function clear(field) {
    field.value = "2000-01-01T00:00";
    field.value = "";
    field.setCustomValidity("");
  }

  function onWindowEdit(event) {
    const { target } = event;
    if (!target.closest?.(".window")) return;
    const { from, from_at, to_at } = target.form.elements;
    if (target.name !== "from") {
      event.stopPropagation();
      if (target === from_at) from.value = "custom";
    } else if (from.value === "custom") event.stopPropagation();
    else [from_at, to_at].forEach(clear);
  }
  for (const type of ["input", "change"]) document.addEventListener(type, onWindowEdit, true);

  /* A half-typed time in a closed menu would keep the whole form from being submitted. */
  document.addEventListener(
    "toggle",
    ({ target }) => {
      if (!target.matches?.(".range:not([open])")) return;
      target.querySelectorAll("[type=datetime-local]:invalid").forEach(clear);
    },
    true,
  );
})();
