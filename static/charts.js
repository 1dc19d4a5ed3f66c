/* Drag over a chart to select a window of time. The selection is drawn outside the live regions
   and keeps the times at which it began, so a refresh does not disturb it. */
"use strict";

(() => {
  const LEAST = 8; // pixels; a shorter movement is a click
  let drag = null;
  let swallowsClick = false;

  /* The first step and the step after the last that the pointer has covered. */
  function covered(x) {
    const { box, steps, from } = drag;
    const at = (place) =>
      Math.min(steps - 1, Math.max(0, Math.floor((steps * (place - box.left)) / box.width)));
    return [at(Math.min(from, x)), at(Math.max(from, x)) + 1];
  }

  function end() {
    drag?.band?.remove();
    drag = null;
  }

  document.addEventListener("pointerdown", (event) => {
    end();
    swallowsClick = false;
    const area = event.target.closest?.("[data-steps]");
    if (!area || event.button || !event.isPrimary) return;
    drag = {
      box: area.getBoundingClientRect(),
      scrolled: scrollY,
      from: event.clientX,
      edges: area.dataset.edges.split(" "),
      steps: Number(area.dataset.steps),
    };
  });

  document.addEventListener("pointermove", (event) => {
    if (!drag || (!drag.band && Math.abs(event.clientX - drag.from) < LEAST)) return;
    swallowsClick = true;
    drag.band ??= document.body.appendChild(document.createElement("div"));
    drag.band.className = "chart-selection";
    const { box, steps, scrolled } = drag;
    const [first, last] = covered(event.clientX);
    Object.assign(drag.band.style, {
      left: `${scrollX + box.left + (first * box.width) / steps}px`,
      width: `${((last - first) * box.width) / steps}px`,
      top: `${scrolled + box.top}px`,
      height: `${box.height}px`,
    });
  });

  document.addEventListener("pointerup", (event) => {
    if (drag?.band) {
      const ends = covered(event.clientX);
      const [from, to] = ends.map((n) => drag.edges[n]);
      const url = new URL(location.href);
      url.hash = "";
      url.searchParams.set("from", from);
      // A selection that reaches the present stays live.
      if (ends[1] < drag.steps || url.searchParams.get("to")) url.searchParams.set("to", to);
      location.assign(url);
    }
    end();
  });

  document.addEventListener("pointercancel", end); // the browser scrolls instead
  document.addEventListener("keydown", (event) => event.key === "Escape" && end());
  document.addEventListener("dragstart", (event) => drag && event.preventDefault());
  document.addEventListener("click", (event) => {
    if (swallowsClick && event.target.closest?.("[data-steps]")) event.preventDefault();
  });
})();
