/* The portal's side of embed.js: it takes the host's look, and reports its own height.
   Only listed origins can frame the portal, so a message from the parent is from one of them. */
"use strict";

(() => {
  const root = document.documentElement;
  const NAME = "portal ";
  /* Back onto the answer to a form would leave the frame blank, so it leads to the form's page. */
  if (root.dataset.framed === "POST" && document.referrer.startsWith(`${location.origin}/`))
    history.replaceState(null, "", document.referrer);
  if (!window.name.startsWith(NAME)) return; // a plain frame, without that script
  root.dataset.hosted = "";

  const send = (type, data) => parent.postMessage({ portal: type, ...data }, "*");
  const isColour = (value) => typeof value === "string" && CSS.supports("color", value);

  function wear(look) {
    window.name = NAME + JSON.stringify(look); // for the next page
    if (look.theme === "light" || look.theme === "dark") root.dataset.theme = look.theme;
    else delete root.dataset.theme;
    const { accent, background, text, font } = look;
    const mixed = (percent) => `color-mix(in srgb, var(--text) ${percent}%, ${background})`;
    const set = (isGiven, tokens) => {
      for (const [name, value] of Object.entries(tokens))
        root.style.setProperty(`--${name}`, isGiven ? value : "");
    };
    set(isColour(accent), {
      brand: accent,
      "on-brand": `oklch(from ${accent} clamp(0, (0.58 - l) * 1000, 1) 0 0)`,
      accent: `light-dark(oklch(from ${accent} min(l, 0.48) c h), oklch(from ${accent} max(l, 0.76) c h))`,
    });
    set(isColour(background), {
      surface: background,
      raised: background,
      sunken: mixed(3),
      canvas: mixed(5),
      hover: mixed(9),
      hair: mixed(11),
      edge: mixed(19),
    });
    set(isColour(text), { text });
    set(typeof font === "string", { sans: `${look.fontUrl ? "Host, " : ""}${font}` });
  }

  let height = 0;
  function measure() {
    const floating = [...document.querySelectorAll("dialog[open], details[open] > .menu")];
    const ends = floating.map((each) => each.getBoundingClientRect().bottom + scrollY + 24);
    const needed = Math.ceil(Math.max(document.body.offsetHeight, ...ends));
    if (needed !== height) send("height", { height: (height = needed) });
  }

  addEventListener("message", ({ source, data }) => {
    if (source !== parent) return;
    if (data?.portal === "look") wear(data.look);
    else if (data?.portal === "ping") send("pong");
    else if (data?.portal === "font")
      document.fonts.add(new FontFace("Host", data.bytes, { weight: "100 900" }));
    else if (data?.portal === "link")
      document.dispatchEvent(new CustomEvent("webhooks:link", { detail: data.url }));
    else if (data?.portal === "view" && !document.querySelector("dialog[open]")) {
      root.style.setProperty("--seen-top", `${Number(data.top)}px`);
      root.style.setProperty("--seen-height", `${Number(data.height)}px`);
    }
  });
  document.addEventListener("webhooks:ended", () => send("ended"));

  document.addEventListener("DOMContentLoaded", () => {
    const sizes = new ResizeObserver(measure);
    for (const each of document.querySelectorAll("body, dialog")) sizes.observe(each);
    document.addEventListener("toggle", measure, true);
    send("ready", { page: location.pathname + location.search });
  });

  wear(JSON.parse(window.name.slice(NAME.length)));
})();
