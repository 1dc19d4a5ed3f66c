/* When the session of an embedded portal ends, the host gets a new link, and the page goes on
   under the new login with all that was typed into it. */
"use strict";

(() => {
  const root = document.documentElement;
  if (!("hosted" in root.dataset)) return;
  const ADDRESSES = ["href", "action", "formaction", "hx-get", "hx-post"];
  const PATIENCE = 20_000;
  let renewal = null;
  let hasFailed = false;

  function askForLink() {
    return new Promise((resolve, reject) => {
      document.addEventListener("webhooks:link", ({ detail }) => resolve(detail), { once: true });
      document.dispatchEvent(new CustomEvent("webhooks:ended"));
      setTimeout(reject, PATIENCE);
    }).then((text) => {
      const url = new URL(text);
      if (!url.href.startsWith(`${location.origin}${root.dataset.site}/login/`))
        throw new Error("not a portal link");
      return url;
    });
  }

  function moveTo(login) {
    const old = root.dataset.prefix;
    const moved = (url) => (url?.startsWith(old) ? login.root + url.slice(old.length) : url);
    for (const name of ADDRESSES) {
      for (const each of document.querySelectorAll(`[${name}^="${old}"]`))
        each.setAttribute(name, moved(each.getAttribute(name)));
    }
    for (const each of document.querySelectorAll("[name=csrf_token]")) each.value = login.token;
    const headers = document.body.getAttributeNode("hx-headers:inherited");
    headers.value = JSON.stringify({ ...JSON.parse(headers.value), "X-CSRF-Token": login.token });
    history.replaceState(
      history.state,
      "",
      moved(location.pathname) + location.search + location.hash,
    );
    root.dataset.prefix = login.root;
    document.dispatchEvent(new CustomEvent("webhooks:renewed"));
  }

  async function logIn() {
    const url = await askForLink();
    await fetch(url); // sets the cookie that shows that cookies work
    const login = await (
      await fetch(url, { method: "POST", headers: { Accept: "application/json" } })
    ).json();
    if (login.tenant === root.dataset.tenant) return moveTo(login);
    location.replace(login.url); // what was typed for one customer must not be saved for another
    return new Promise(() => {});
  }

  /* Resolves to whether the page has a session again. */
  function renew() {
    const alerts = document.getElementById("alerts");
    renewal ??= logIn()
      .then(
        () => true,
        () => false,
      )
      .then((isBack) => {
        renewal = null;
        hasFailed = !isBack;
        alerts.textContent = isBack
          ? ""
          : "Your session has ended, and could not be renewed. Try again, or copy what you typed and reload.";
        if (!isBack) document.dispatchEvent(new CustomEvent("webhooks:out"));
        return isBack;
      });
    return renewal;
  }

  const entrance = document.querySelector("[data-testid=entrance]");
  if (entrance) {
    if (!["out", "gone"].includes(entrance.dataset.state)) return;
    entrance.hidden = true;
    askForLink().then(
      (url) => {
        if (!/\/login(\/|$)/.test(location.pathname) && entrance.dataset.method === "GET")
          url.searchParams.set("next", location.pathname + location.search);
        location.replace(url);
      },
      () => (entrance.hidden = false),
    );
    return;
  }

  window.renewSession = renew;

  /* A request without a session changes nothing, so it can be repeated. */
  document.addEventListener("htmx:before:response", (event) => {
    const { response, sourceElement: source, again } = event.detail.ctx;
    if (response.status !== 401) return;
    event.preventDefault();
    event.stopImmediatePropagation();
    const isRegion = "asOf" in source.dataset;
    if (isRegion && hasFailed) return; // only the user's own actions ask again
    renew().then((isBack) => {
      if (!isBack) return;
      if (isRegion) source.dispatchEvent(new CustomEvent("retry"));
      else if (again) again();
      else if (source.matches("form")) source.requestSubmit();
      else if (source.matches("a, button")) source.click();
      else htmx.ajax("GET", source.getAttribute("hx-get"), { source });
    });
  });
})();
