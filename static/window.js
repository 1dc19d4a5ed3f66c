/* From and To wait for Apply, because a half-typed time must not submit the form. */
"use strict";

(() => {
  function onWindowEdit(event) {
    const { target } = event;
    if (!target.closest?.(".window")) return;
    const { from, from_at, to_at, shown } = target.form.elements;
    if (target.name !== "from") {
      event.stopPropagation();
      if (target === from_at) from.value = "custom";
    } else if (from.value === "custom") event.stopPropagation();
    else from_at.value = to_at.value = shown.value = "";
  }
  for (const type of ["input", "change"]) document.addEventListener(type, onWindowEdit, true);
})();
