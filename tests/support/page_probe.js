/* Runs in each page of a walk, before the page's own scripts. It stops the clock, stands between the
   page and the network, and tells page_walks.py what a person would read and could use. */
"use strict";

window.probe = (() => {
  const all = (selector, scope = document) => [...scope.querySelectorAll(selector)];
  const visit = () => performance.getEntriesByType("navigation")[0];
  const squeeze = (text) => text.replace(/\s+/g, " ").trim();

  /* Nobody looks at the pixels, and drawing them would take a third of the time. */
  const sheet = new CSSStyleSheet();
  sheet.replaceSync(name === "fresh" ? "html { display: none }" : "html { opacity: 0 }");
  document.adoptedStyleSheets = [sheet];

  /* ---- the clock stands at the moment of the page's arrival, as the database's does ---- */

  const LONGEST_DELAY = 1000; // of a debounce; longer timers are polls and timeouts
  const nativeTimeout = setTimeout.bind(window);
  const timers = new Map();
  let lastTimer = 0;

  Date.now = () => performance.timeOrigin + visit().responseStart;
  window.setInterval = () => ++lastTimer;
  window.clearTimeout = (id) => timers.delete(id);
  window.setTimeout = (action, delay = 0) => {
    const id = ++lastTimer;
    if (delay <= LONGEST_DELAY) timers.set(id, action);
    if (!delay) nativeTimeout(() => runTimer(id));
    return id;
  };

  function runTimer(id) {
    const action = timers.get(id);
    timers.delete(id);
    action?.();
  }

  /* ---- the live stream speaks when the walk says so ---- */

  let stream = null;
  window.EventSource = class extends EventTarget {
    static CLOSED = 2;
    readyState = 1;
    constructor() {
      super();
      stream = this;
      setTimeout(() => this.dispatchEvent(new Event("open")));
    }
    close() {
      this.readyState = 2;
    }
  };

  function refresh() {
    if (stream?.readyState === 1) stream.dispatchEvent(new MessageEvent("resync", { data: "{}" }));
  }

  /* ---- requests: the network is "fine", "down", "busy", "slow", or "overtaking" the slow ones ---- */

  const nativeFetch = fetch.bind(window);
  const underWay = new Set();
  const delayed = [];
  const requests = [];
  let network = "fine";

  async function respond(url, options) {
    if (network === "down") throw new TypeError("Failed to fetch");
    if (network === "busy") return new Response("The database is restarting.", { status: 503 });
    return nativeFetch(url, options);
  }

  async function exchange(url, options) {
    const response = await respond(url, options);
    const text = await response.text();
    return Object.assign(response, { text: async () => text, json: async () => JSON.parse(text) });
  }

  window.fetch = async (url, options = {}) => {
    const isSlow = network === "slow";
    const request = { method: options.method ?? "GET", url: String(url), status: 0 };
    const answer = exchange(url, options);
    const ended = answer.catch(() => {}).finally(() => underWay.delete(ended));
    underWay.add(ended);
    try {
      const response = await answer;
      if (isSlow) await delay(options.signal);
      request.status = response.status;
      return response;
    } finally {
      if (!options.signal?.aborted) {
        requests.push(request);
        noteSent(new URL(url, location), request.status);
      }
    }
  };

  const delay = (signal) =>
    new Promise((resolve, reject) => {
      signal?.throwIfAborted();
      signal?.addEventListener("abort", () => reject(signal.reason));
      delayed.push(resolve);
    });

  let isLeaving = false;
  addEventListener("beforeunload", () => (isLeaving = true));
  const nextTask = () => new Promise(nativeTimeout);
  const never = () => new Promise(() => {});

  /* Resolves once nothing is left to happen. Slow answers arrive last, and the oldest at the very end. */
  async function settle() {
    if (document.readyState !== "complete")
      await new Promise((resolve) => addEventListener("load", resolve));
    for (let quiet = 0; quiet < 3; quiet++) {
      await nextTask();
      if (isLeaving) await never();
      if (underWay.size) await Promise.all(underWay);
      else if (timers.size) runTimer(timers.keys().next().value);
      else if (delayed.length && network === "fine") delayed.pop()();
      else continue;
      quiet = -1;
    }
  }

  const within = (seconds, promise) =>
    new Promise((resolve, reject) => {
      promise.then(resolve, reject);
      nativeTimeout(() => reject(new Error("The page does not come to rest.")), 1000 * seconds);
    });

  /* ---- unsaved input ---- */

  /* Back may bring a form with what was entered, or the tab that was opened. A filter must follow the address. */
  const isReturn = visit()?.type === "back_forward";
  const entered = () => JSON.parse(sessionStorage.getItem("entered") ?? "[]");
  const unsaved = new Set(isReturn ? entered() : []);
  const isChoice = (field) => field.matches("select, [type=checkbox], [type=radio]");
  const formOf = (field) => field.form?.getAttribute("action")?.split("?")[0] ?? "";
  const keyOf = (field) => `${formOf(field)} ${field.name}`;
  const APPLIES_ITSELF = "[method=get], [hx-trigger]";
  const FIELDS = ":is(input, select, textarea)[name]";

  function noteInput({ target }) {
    unsaved.add(keyOf(target));
    if (target.form?.method !== "get")
      sessionStorage.setItem("entered", JSON.stringify([...entered(), keyOf(target)]));
  }
  addEventListener("input", noteInput, true);

  /* A refusal leaves all as it was entered. A failure leaves typed text, but a choice that
     applies itself must not look as if it had been applied. */
  function noteSent(url, status) {
    const fields = all(FIELDS).filter((each) => each.form?.matches(APPLIES_ITSELF));
    for (const field of fields.filter((each) => formOf(each) === url.pathname)) {
      if (status >= 400 && status < 500) unsaved.add(keyOf(field));
      else if (status && status < 400) unsaved.delete(keyOf(field));
      else if (isPartOfTyping(field)) unsaved.add(keyOf(field));
      else if (isChoice(field)) unsaved.delete(keyOf(field));
    }
  }

  /* A typed time makes the period "custom". */
  const isPartOfTyping = (field) =>
    all(FIELDS, field.closest("[role=group]") ?? field).some(
      (each) => !isChoice(each) && unsaved.has(keyOf(each)),
    );

  /* ---- what the page says ---- */

  const UNREAD = "script, noscript, template, datalist, [hidden], dialog:not([open])";
  const ERRORS = "#alerts, #modal-alerts, .fault";
  // The pill tells of the stream, which an opened payload starts on a page that had none.
  const MESSAGES = `${ERRORS}, #toast, #live-pill, [role=status]`;
  const ONE_TIME_FIELDS = "[name=csrf_token], [name=once]";
  const TARGETS = ["href", "action", "formaction", "hx-post"];

  function valueOf(field) {
    if (!field.matches("[type=checkbox], [type=radio]")) return field.value;
    return field.checked ? field.value : null;
  }

  /* Returns lines as [part, owner, text]. The part is "page", "opened" or "dialog".
     The owner is the field or the form whose unsaved input would explain a difference. */
  function read() {
    const lines = [["page", "", `title ${document.title}`]];

    function readNode(node, part, owner) {
      if (node.nodeType === Node.TEXT_NODE) {
        const text = squeeze(node.data);
        if (text && part) lines.push([part, owner, text]);
      }
      if (node.nodeType !== Node.ELEMENT_NODE || node.matches(`${UNREAD}, ${MESSAGES}`)) return;
      if (node.matches("input, select, textarea")) return readField(node, part);
      if (node.matches("dialog")) part = "dialog";
      if (node.matches(".opened") && part === "page") part = "opened";
      if (node.matches("form[method=post]")) owner = node.getAttribute("action").split("?")[0];
      if (part) lines.push(...describe(node).map((text) => [part, owner, text]));
      const inside = node.matches("details") ? partInside(node, part) : part;
      for (const child of node.childNodes)
        readNode(child, child.localName === "summary" ? part : inside, owner);
    }

    /* A form's fields count wherever they are folded away. */
    function readField(field, part) {
      if (!field.name || field.matches(ONE_TIME_FIELDS) || valueOf(field) === null) return;
      if (field.form && !field.form.closest("details, dialog, .opened")) part = "page";
      if (part) lines.push([part, keyOf(field), `field ${field.name}=${valueOf(field)}`]);
    }

    readNode(document.body, "page", "");
    return lines;
  }

  function partInside(details, part) {
    if (!details.open || details.matches(".drop")) return null;
    return part === "page" ? "opened" : part;
  }

  function inOrder(url) {
    url.searchParams.sort();
    return decodeURIComponent(url.pathname + url.search + url.hash);
  }

  function describe(element) {
    const lines = TARGETS.map((name) => element.getAttribute(name))
      .filter((target) => target && !target.startsWith("#"))
      .map((target) => `→ ${inOrder(new URL(target, location))}`);
    if (element.matches("[aria-current]")) lines.push(`current ${element.id}`);
    if (element.matches("button:disabled")) lines.push("disabled");
    if (element.matches("[hx-get], [hx-post]") && !element.matches("[data-htmx-powered]"))
      lines.push("unknown to htmx");
    const copied = element.dataset.copy && document.querySelector(element.dataset.copy);
    if (copied) lines.push(`copies ${squeeze(copied.textContent)}`);
    return lines;
  }

  /* ---- what can be used ---- */

  const TYPED =
    "textarea, input:is(:not([type]), [type=text], [type=search], [type=url], [type=email])";
  const KINDS = {
    row: "tbody a[data-main]",
    link: "a[href]:not([data-main], [data-close], [download], [hx-get], [data-visit], [target], [href^='#'], [href*='.csv'], [href$='.json'])",
    swap: "a:is([data-visit], [hx-get]):not([hx-target='#modal-body'])",
    dialog: "[hx-target='#modal-body']:is(a, button)",
    button:
      "button[type=button]:not([data-copy], #live-pill), [action$='/reveal'] button:not([name])",
    fold: "details:not(.drop) > summary",
    menu: ".drop > summary",
    choice: "input:is([type=radio]:not(:checked, [value=custom]), [type=checkbox])[name]",
    select: "select[name]",
    text: `:is(${TYPED})[name]`,
    number: "input[type=number]",
    time: "input[type=datetime-local]",
    chart: "[data-steps]",
    form: `form[method=post]:has(:is(${TYPED})[name])`,
    cancel: "dialog [data-close]",
    submit: "button:not([type=button], [name])",
  };
  const isUsable = (element) =>
    element.checkVisibility({ visibilityProperty: true }) &&
    !element.matches(":disabled, [readonly]") &&
    (!element.matches("a") ||
      new URL(element.getAttribute("href"), location).host === location.host);
  const topLayer = () => all("dialog[open]")[0] ?? document;
  let controls = [];

  /* Controls with the same place, such as those of a table's column, are equally worth trying. */
  function findControls(place) {
    const scope = place ? all(place)[0] : topLayer();
    if (!scope) return [];
    controls = Object.entries(KINDS).flatMap(([kind, selector]) =>
      all(selector, scope)
        .filter(isUsable)
        .map((element) => ({ kind, element })),
    );
    return controls.map(({ kind, element }, number) => ({
      number,
      kind,
      place: element.parentElement.closest("[class]")?.getAttribute("class") ?? "",
      label: labelOf(element),
      name: element.getAttribute("name") ?? "",
      path: element.pathname ?? "",
      method: element.form?.method ?? "",
    }));
  }

  function labelOf(element) {
    const label = element.getAttribute("aria-label") ?? element.getAttribute("action");
    return squeeze(label ?? (element.labels?.[0] ?? element).textContent).slice(0, 50);
  }

  /* Returns a point at which a click reaches the control, unless something covers it. */
  function aim(number) {
    const { element } = controls[number];
    const target = element.matches("[type=radio], [type=checkbox]") && element.labels[0];
    const hit = target || element;
    if (!hit.isConnected) return null;
    hit.scrollIntoView({ block: "center", inline: "nearest", behavior: "instant" });
    const { left, top, width, height } = hit.getClientRects()[0] ?? {};
    if (!width) return null;
    const [x, y] = [left + width / 2, top + height / 2];
    return hit.contains(document.elementFromPoint(x, y)) ? { x, y, width } : null;
  }

  /* ---- what needs more than a mouse and a keyboard ---- */

  const elementOf = (number) => controls[number].element;

  function enter(field, value) {
    field.focus();
    field.value = value;
    for (const type of ["input", "change"]) field.dispatchEvent(new Event(type, { bubbles: true }));
  }

  function chooseOption(number, share) {
    const others = all("option:not(:checked, :disabled)", elementOf(number));
    const option = others[Math.floor(share * others.length)];
    if (option) enter(elementOf(number), option.value);
    return option?.text;
  }

  function selectText(number) {
    elementOf(number).focus();
    elementOf(number).select();
  }

  /* Returns a selector that also finds the form in the server's answer. */
  function unfoldForm(number) {
    const form = elementOf(number);
    for (const fold of all("details", form)) fold.open = true;
    if (form.closest("dialog")) return `dialog ${KINDS.form}`;
    return `main ${KINDS.form}[action^="${form.getAttribute("action").split("?")[0]}"]`;
  }

  /* The browser would not let it through, and it is the server that must refuse it. */
  function spoil(number, text) {
    const field = elementOf(number);
    enter(field, text);
    field.form.noValidate = true;
    return valuesOf(field.form);
  }

  const valuesOf = (form) =>
    all(`${FIELDS}:not([type=hidden], [type=password])`, form)
      .filter(valueOf)
      .map((field) => `${field.name}=${valueOf(field)}`);

  const EDIT_FORM = "main form:has([name=was]:not([value='']))";
  const switches = () =>
    all(`${EDIT_FORM} [type=checkbox][name]`).filter((box) => box.form.elements[box.name] === box);

  function toggleAndSave() {
    const [box] = switches();
    box.checked = !box.checked;
    box.form.requestSubmit();
    return box.name;
  }

  /* ---- a Sight of page_tab.py ---- */

  async function look() {
    await settle();
    const has = (selector) => all(selector).length > 0;
    const { id, index } = navigation.currentEntry;
    const entries = navigation.entries();
    return JSON.stringify({
      url: location.href,
      document: performance.timeOrigin,
      status: visit().responseStatus,
      is_redirected: visit().redirectCount > 0,
      entry: id,
      neighbours: { back: entries[index - 1]?.id, forward: entries[index + 1]?.id },
      cookies: document.cookie,
      error: squeeze(all(ERRORS).reduce((text, each) => text + each.textContent, "")),
      has_dialog: has("dialog[open]"),
      has_form: all(KINDS.form, topLayer()).some(isUsable),
      is_editing: switches().length > 0,
      has_open_row: has("tr[aria-current]"),
      panel_links: all("#panel:not([hidden]) a[href]").map((link) => link.pathname ?? ""),
      lines: read(),
      unsaved: [...unsaved],
      requests: requests.splice(0),
    });
  }

  return {
    look,
    settle,
    within,
    refresh,
    aim,
    chooseOption,
    selectText,
    unfoldForm,
    spoil,
    toggleAndSave,
    enter: (number, text) => enter(elementOf(number), text),
    enteredInto: (selector) => all(selector).slice(0, 1).flatMap(valuesOf),
    controls: (place) => JSON.stringify(findControls(place)),
    setNetwork: (state) => (network = state),
  };
})();
