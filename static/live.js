/* Live updates: one EventSource per visible tab. Its signals become events on <body>,
   which make the regions reload. */
"use strict";

(() => {
  const root = document.documentElement;
  const byId = (id) => document.getElementById(id);
  const SIGNALS = ["overview", "delivery", "dlq", "replay", "resync"];
  const SILENCE = 9_000; // three heartbeats
  const HIDDEN = 30_000;
  const SOON = 5_000;
  const IDLE = 60_000;
  const PAUSED = "webhooks.paused";

  // A frame on another site may be denied storage, and the portal must not share the dashboard's.
  const kept = "portal" in root.dataset ? {} : sessionStorage;

  let source = null;
  let opened = ""; // the current stream's topics
  let last = ""; // id of the newest event: a new EventSource does not remember it
  let digest = document.querySelector("[data-digest]")?.dataset.digest; // as of the last tick
  let failures = 0;
  let isLeaving = false;
  let wasSilent = false; // then an open stream proves nothing until an event arrives
  let input = Date.now();
  const timers = {};
  // Without HTTP/2, tabs share six connections, so hidden tabs yield to new ones.
  const tabs = new BroadcastChannel("live");
  tabs.onmessage = () => document.hidden && !isPaused() && rest();

  const fire = (name, detail) =>
    document.body.dispatchEvent(new CustomEvent(`live:${name}`, { detail }));
  const isPaused = () => isLeaving || kept[PAUSED] === "1";
  const isOpen = () => source && source.readyState !== EventSource.CLOSED;
  const after = (name, milliseconds, action) => {
    clearTimeout(timers[name]);
    timers[name] = setTimeout(() => {
      delete timers[name];
      action();
    }, milliseconds);
  };
  const stop = (...names) =>
    names.forEach((name) => {
      clearTimeout(timers[name]);
      delete timers[name];
    });

  const topics = () =>
    [...new Set([...document.querySelectorAll("[data-topic]")].map((e) => e.dataset.topic))]
      .sort()
      .join(",");

  function show(state) {
    const before = root.dataset.live;
    if (before === state) return;
    root.dataset.live = state;
    const pill = byId("live-pill");
    if (!pill) return;
    pill.textContent = state;
    pill.setAttribute("aria-pressed", String(state === "paused"));
    // Do not announce the initial state or a brief interruption.
    if (before && state !== "reconnecting" && state !== "hidden" && pill.dataset.said !== state) {
      if (pill.dataset.said) byId("announce").textContent = `Live updates: ${state}`;
      pill.dataset.said = state;
    }
  }

  function close() {
    source?.close();
    source = null;
    opened = "";
    stop("silence", "retry");
  }

  function open() {
    close();
    opened = topics();
    if (!opened || isPaused()) return;
    tabs.postMessage(0);
    const url = new URL(`${root.dataset.prefix ?? ""}/live`, location.origin);
    url.searchParams.set("t", opened);
    if (last) url.searchParams.set("last", last);
    source = new EventSource(url);
    source.addEventListener("open", () => {
      if (!wasSilent) connected();
      listen();
    });
    source.addEventListener("error", () => lost(!isOpen()));
    source.addEventListener("hb", (event) => heard(event, (data) => fire("hb", data)));
    source.addEventListener("tick", (event) => heard(event, tick));
    source.addEventListener("bye", () => open());
    for (const name of SIGNALS) {
      source.addEventListener(name, (event) => heard(event, (data) => fire(name, data)));
    }
    listen();
  }

  /* Something may have changed. A region with a digest looks first, and spares the others if not. */
  async function tick() {
    const scout = document.querySelector("[data-digest]");
    if (scout) {
      const url = scout.getAttribute("hx-get");
      await htmx.ajax("GET", url, { source: scout, target: scout, swap: "outerMorph" });
      if (scout.dataset.digest === digest) return;
      digest = scout.dataset.digest;
    }
    fire("tick");
  }

  /* Refresh everything after a gap in updates. */
  function reopen() {
    last = "";
    open();
  }

  function connected() {
    failures = 0;
    wasSilent = false;
    show("live");
    stop("poll");
  }

  function heard(event, tell) {
    if (wasSilent) connected();
    last = event.lastEventId || last;
    listen();
    if (!isPaused()) tell(JSON.parse(event.data));
  }

  function listen() {
    after("silence", SILENCE, () => {
      wasSilent = true;
      if (document.hidden) rest();
      else lost(true);
    });
  }

  /* Browsers reconnect after a dropped connection, but not after an error status. */
  function lost(isOver) {
    if (isPaused() || document.hidden) return;
    show(failures ? "polling" : "reconnecting");
    if (!timers.poll) poll();
    if (!isOver) return;
    close();
    const wait = Math.min(30_000, 500 * 2 ** failures++) * (0.7 + 0.6 * Math.random());
    after("retry", wait, open);
  }

  /* Poll every 5 s, or every minute once the user has been idle that long. */
  function poll() {
    after("poll", Date.now() - input > IDLE ? IDLE : SOON, () => {
      if (isPaused() || root.dataset.live === "live") return;
      show("polling");
      fire("poll");
      poll();
    });
  }

  function toggle() {
    if (isPaused()) {
      delete kept[PAUSED];
      show("reconnecting");
      reopen();
    } else {
      kept[PAUSED] = "1";
      close();
      stop("poll", "hidden");
      show("paused");
    }
  }

  function rest() {
    close();
    stop("hidden", "poll");
    show("hidden");
  }

  document.addEventListener("visibilitychange", () => {
    if (isPaused()) return;
    if (document.hidden) after("hidden", HIDDEN, rest);
    else {
      stop("hidden");
      if (!isOpen()) reopen();
    }
  });
  for (const name of ["pointerdown", "keydown", "pointermove", "scroll"]) {
    addEventListener(name, () => (input = Date.now()), { passive: true });
  }
  addEventListener("pagehide", close);
  addEventListener("pageshow", (event) => event.persisted && reopen());
  document.addEventListener("htmx:after:swap", () => {
    if ((source || root.dataset.live === "still") && topics() !== opened) open();
  });
  document.addEventListener("click", (event) => {
    if (event.target.closest?.("#live-pill")) toggle();
  });
  document.addEventListener("webhooks:pause", toggle);
  document.addEventListener("webhooks:renewed", reopen);
  // A refresh would meet the ended session, and its redirect would replace the logout's.
  document.addEventListener("submit", ({ target }) => {
    if (!target.matches('[action$="/logout"]')) return;
    isLeaving = true;
    close();
    show("paused");
    window.stop();
  });

  if (isPaused()) show("paused");
  else if (document.hidden) show("hidden");
  else {
    show(topics() ? "reconnecting" : "still");
    open();
  }
})();
