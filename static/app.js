/* Progressive enhancement: times, copying, dialogs, shortcuts and messages.
   Every link and form works without this script. */
"use strict";

(() => {
  const root = document.documentElement;
  const byId = (id) => document.getElementById(id);
  const all = (selector, within = document) => [...within.querySelectorAll(selector)];
  /* The server puts preferences on <html>; /settings writes the same cookies. */
  const keep = (name, value) => {
    root.dataset[name] = value;
    store(name, value);
    if (byId(`pref-${name}`)) byId(`pref-${name}`).value = value;
  };
  /* The attributes match login_cookie_attributes and add_webkit_fallback_cookies in dashboard/runtime.py. */
  const store = (name, value) => {
    const path = root.dataset.site ?? "/";
    const cookie = `${root.dataset.cookies}${name}=${value}; path=${path}; max-age=31536000`;
    const isPartitioned = root.dataset.portal === "partitioned";
    if (isPartitioned) document.cookie = `${cookie}; samesite=none; secure; partitioned`;
    if (location.protocol === "http:") document.cookie = `${cookie}; samesite=lax`;
    else if (!isPartitioned) document.cookie = `${cookie}; samesite=lax; secure`;
  };

  /* ---- times: by the server's clock, in the user's format ---- */

  const FORMS = ["relative", "local", "UTC"];
  const [visit] = performance.getEntriesByType("navigation"); // the first byte approximates the render time
  const arrived = visit ? performance.timeOrigin + visit.responseStart : Date.now();
  let offset = Date.parse(root.dataset.now) - arrived; // server minus browser
  const now = () => Date.now() + (Number.isFinite(offset) ? offset : 0);
  const form = () => root.dataset.times || FORMS[0];
  const pad = (number, width = 2) => String(number).padStart(width, "0");

  function duration(ms) {
    const s = ms / 1000;
    if (s < 1) return `${Math.round(ms)} ms`;
    if (s < 60) return `${+s.toFixed(2)} s`;
    const n = Math.round(s);
    if (n < 3600) return `${Math.floor(n / 60)} min${n % 60 ? ` ${pad(n % 60)} s` : ""}`;
    if (n < 86400) return `${Math.floor(n / 3600)} h ${pad(Math.floor((n % 3600) / 60))} min`;
    return `${Math.floor(n / 86400)} d ${pad(Math.floor((n % 86400) / 3600))} h`;
  }

  /* These match dashboard/ui/presentation.py, so the first tick changes nothing. */
  const clocks = {};
  function absolute(moment, unit) {
    const timeZone = root.dataset.zone;
    clocks[timeZone] ??= new Intl.DateTimeFormat("sv-SE", {
      timeZone,
      dateStyle: "short",
      timeStyle: "medium",
    });
    const text = clocks[timeZone].format(moment);
    if (unit === "minute") return text.slice(0, -3) + (timeZone === "UTC" ? "Z" : "");
    const shift = Math.round((Date.parse(`${text.replace(" ", "T")}Z`) - moment) / 60_000);
    const size = Math.abs(shift);
    const zone = shift
      ? `${shift < 0 ? "-" : "+"}${pad(Math.floor(size / 60))}:${pad(size % 60)}`
      : "Z";
    return unit === "second"
      ? text + zone
      : `${text}.${pad(moment.getUTCMilliseconds(), 3)}${zone}`;
  }

  function relative(moment, isDue) {
    const gap = isDue ? Math.min(0, now() - moment) : now() - moment;
    const s = Math.abs(gap) / 1000;
    if (s >= 86400) return absolute(moment, "minute");
    if (s < 1) return gap >= 0 && !isDue ? "just now" : "now";
    const [h, m] = [Math.floor(s / 3600), Math.floor(s / 60) % 60];
    const words =
      s < 60 ? `${Math.floor(s)} s` : [h && `${h} h`, m && `${m} min`].filter(Boolean).join(" ");
    return gap > 0 ? `${words} ago` : `in ${words}`;
  }

  function put(element, text) {
    if (element.textContent !== text) element.textContent = text;
  }

  function showTimes() {
    for (const element of all("time[datetime]")) {
      const moment = new Date(element.dateTime);
      if (element.id === "clock") put(element, absolute(new Date(now()), "second"));
      else if ("exact" in element.dataset) put(element, absolute(moment, "millisecond"));
      else if (form() === "relative") put(element, relative(moment, "due" in element.dataset));
      else put(element, absolute(moment, "second"));
    }
  }

  function showOpen() {
    for (const element of all("[data-since]")) {
      put(element, duration(Math.max(0, now() - Date.parse(element.dataset.since))));
    }
  }

  function nextTimeForm() {
    keep("times", FORMS[(FORMS.indexOf(form()) + 1) % FORMS.length]);
    put(byId("times"), form());
    const zone = form() === "UTC" ? "UTC" : root.dataset.ownZone;
    if (zone !== root.dataset.zone) {
      // The server draws charts and fills in From and To. Other pages may show a secret only once.
      if (document.querySelector("form[method=get] .window")) return location.reload();
      const headers = document.body.getAttributeNode("hx-headers:inherited");
      headers.value = JSON.stringify({ ...JSON.parse(headers.value), "X-Time-Zone": zone });
      put(byId("zone"), (root.dataset.zone = zone));
    }
    showTimes();
    announce(`Times: ${form()}`);
  }

  /* A busy page handles a heartbeat late, which lowers its offset. So the highest recent one counts. */
  let offsets = [offset].filter(Number.isFinite);
  document.body.addEventListener("live:hb", ({ detail }) => {
    if (!detail?.now) return;
    offsets = [...offsets.slice(-2), Date.parse(detail.now) - Date.now()];
    offset = Math.max(...offsets);
    const drift = byId("clock-drift");
    const seconds = Math.round(offset / 1000);
    if (drift) {
      drift.hidden = Math.abs(offset) <= 2000;
      const side = seconds > 0 ? "behind" : "ahead";
      put(drift, `Your clock is ${Math.abs(seconds)} s ${side}; times are the server's.`);
    }
  });

  /* ---- theme ---- */

  function nextTheme() {
    const dark = matchMedia("(prefers-color-scheme: dark)").matches;
    const shown = root.dataset.theme || (dark ? "dark" : "light");
    const theme = shown === "dark" ? "light" : "dark";
    keep("theme", theme);
    announce(`${theme} theme`);
  }

  /* ---- messages ---- */

  function announce(text) {
    const place = byId("announce");
    if (place) place.textContent = text;
  }

  function toast(text) {
    const place = byId("toast");
    place.textContent = text;
    announce(text);
    clearTimeout(toast.timer);
    toast.timer = setTimeout(() => (place.textContent = ""), 4000);
  }

  function alarm(text) {
    byId("alerts").textContent = text;
    byId("modal-alerts").textContent = byId("modal").open ? text : ""; // it covers the other
  }
  window.alarm = alarm;

  document.body.addEventListener("toast", ({ detail }) => toast(detail.text ?? detail.value));

  /* regions.js handles errors in live regions. */
  const isRegion = (element) => element?.dataset && "asOf" in element.dataset;

  document.addEventListener("htmx:response:error", ({ detail: { ctx } }) => {
    const status = ctx.response.status;
    if (status === 401) return;
    if (ctx.sourceElement?.hasAttribute?.(`hx-status:${status}`)) return; // it handles this status
    if (!isRegion(ctx.sourceElement)) {
      alarm(ctx.text.slice(0, 300) || `That did not work (${status}).`);
    }
  });
  document.addEventListener("htmx:error", ({ detail: { ctx } }) => {
    if (!ctx || isRegion(ctx.sourceElement)) return;
    alarm("The server did not respond. Reload to see the current state, then try again.");
  });
  document.addEventListener("webhooks:visited", ({ detail: { hasArrived, part } }) => {
    if (!hasArrived) return;
    alarm("");
    const line = document.querySelector("#results [data-count]");
    if (line && !part) announce(line.textContent.trim());
  });

  /* ---- copying: the clipboard needs https or localhost, the fallback does not ---- */

  async function copyId() {
    const id = document.activeElement.closest("[data-main][title]")?.title;
    if (!id) click("[data-copy-id]");
    else if (await write(id)) toast(`Copied ${id}`);
  }

  async function copy(button) {
    const source = document.querySelector(button.dataset.copy);
    if (!source) return;
    let text = source.value ?? source.textContent;
    const open = source.id === "pinned" && new URLSearchParams(location.search).get("open");
    if (open) text += `${text.includes("?") ? "&" : "?"}open=${open}`;
    if (!(await write(source.matches("pre, #secret") ? text : text.trim()))) return;
    const label = button.textContent;
    button.textContent = "Copied";
    announce("Copied");
    setTimeout(() => (button.textContent = label), 2000);
  }

  async function write(text) {
    try {
      await navigator.clipboard.writeText(text);
      return true;
    } catch {
      const box = document.createElement("textarea");
      box.value = text;
      box.className = "unseen";
      const focused = document.activeElement;
      (focused.closest("dialog") ?? document.body).append(box);
      box.select();
      // The box itself would turn CRLF into LF.
      box.oncopy = (event) => {
        event.clipboardData.setData("text/plain", text);
        event.preventDefault();
      };
      const done = document.execCommand("copy");
      box.remove();
      focused.focus();
      if (!done) prompt("Copy this:", text);
      return done;
    }
  }

  document.addEventListener("click", (event) => {
    const button = event.target.closest?.(
      "[data-copy], [data-close], #theme, #time-form, #help-open",
    );
    if (!button) return;
    if (button.dataset.copy) copy(button);
    else if ("close" in button.dataset) {
      if (!button.closest("dialog")) return; // outside a dialog it is a plain link
      event.preventDefault();
      button.closest("dialog").close();
    } else if (button.id === "theme") nextTheme();
    else if (button.id === "time-form") nextTimeForm();
    else byId("help").showModal();
  });

  /* ---- dialogs ---- */

  // Back would show an answered dialog again.
  addEventListener("pagehide", () => byId("modal")?.close());

  let asked; // the last request for a dialog, which wins
  document.addEventListener("htmx:before:request", ({ detail: { ctx } }) => {
    if (ctx.target?.id === "modal-body") asked = ctx;
  });
  document.addEventListener("htmx:before:swap", (event) => {
    const { ctx } = event.detail;
    if (ctx.target?.id === "modal-body" && ctx !== asked) event.preventDefault();
  });

  document.addEventListener("htmx:after:swap", ({ detail: { ctx } }) => {
    const modal = byId("modal");
    // htmx also reports a swap that it has left out, as after a failure.
    if (ctx === asked && ctx.swap !== "none") {
      alarm("");
      if (!modal.open) modal.showModal();
      (modal.querySelector("[aria-invalid=true]") ?? modal.querySelector("[autofocus]"))?.focus();
    }
    refresh();
  });

  /* ---- shortcuts: optional, and ignored while typing ---- */

  const GO = {
    o: "/overview",
    i: "/incidents",
    d: "/deliveries",
    q: "/dlq",
    s: "/subscriptions",
    r: "/replays",
    w: "/workers",
    a: "/audit",
  };
  let wantsPlace = 0;

  const click = (selector) => document.querySelector(selector)?.click();

  function go(place) {
    const path = (root.dataset.prefix ?? "") + place;
    if (place === GO.r) location.assign(path);
    else
      all(".nav a")
        .find((link) => link.pathname === path)
        ?.click();
  }

  function step(by) {
    const rows = all("main [data-main]");
    if (!rows.length) return;
    const shown = document.querySelector("tr[aria-current] [data-main]"); // in the panel
    const here = rows.indexOf(document.activeElement.closest("[data-main]") ?? shown);
    const at = here < 0 ? (by > 0 ? 0 : rows.length - 1) : here + by;
    rows[Math.max(0, Math.min(rows.length - 1, at))].focus();
    if (byId("panel")?.hidden === false) document.activeElement.click();
  }

  const KEYS = {
    "?": () => byId("help").showModal(),
    "/": () => byId("search")?.focus(),
    g: () => (wantsPlace = Date.now()),
    j: () => step(1),
    k: () => step(-1),
    "[": () => click("[rel=prev]"),
    "]": () => click("[rel=next]"),
    p: () => document.dispatchEvent(new CustomEvent("webhooks:pause")),
    t: nextTheme,
    u: nextTimeForm,
    c: copyId,
    i: () => click("[data-rescale]"),
    r: () => {
      const within = document.querySelector("#panel:not([hidden])") ? "#panel" : "#selection";
      click(`${document.querySelector(within) ? within : ""} [data-replay]`);
    },
    ".": () => click("#new-rows button, #new-rows a"),
  };

  const isTyping = (element) =>
    element.isContentEditable ||
    element.matches("input:not([type=checkbox], [type=radio]), textarea, select");

  document.addEventListener("keydown", (event) => {
    if (event.ctrlKey || event.metaKey || event.altKey || event.defaultPrevented) return;
    if (root.dataset.shortcuts === "off" || isTyping(event.target)) return;
    if (document.querySelector("dialog[open]") || !byId("help")) return;
    const place = Date.now() - wantsPlace < 1500 ? GO[event.key] : null;
    wantsPlace = 0;
    if (place) go(place);
    else if (KEYS[event.key]) KEYS[event.key]();
    else return;
    event.preventDefault();
  });

  const choice = byId("shortcuts");
  if (choice) {
    choice.checked = root.dataset.shortcuts !== "off";
    choice.addEventListener("change", () => keep("shortcuts", choice.checked ? "on" : "off"));
  }

  /* ---- setup, on load and after each swap ---- */

  function refresh() {
    showTimes();
    showOpen();
    document.dispatchEvent(new CustomEvent("webhooks:tick", { detail: now() }));
  }

  store("browser_zone", Intl.DateTimeFormat().resolvedOptions().timeZone); // for the next page
  refresh();
  setInterval(refresh, 1_000);
  document.querySelector("[aria-invalid=true]")?.focus();
})();
