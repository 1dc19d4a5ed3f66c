/* Embeds the webhook portal. See docs/reference/portal.md. */
"use strict";

window.WebhookPortal = {
  mount(element, options) {
    const MAX_LINKS = 4; // in ten seconds; more means that logins fail
    const frame = document.createElement("iframe");
    const away = document.createElement("p");
    const listening = new AbortController();
    const { signal } = listening;
    const asked = [];
    let origin, page, font, silence;
    let failures = 0;

    const send = (type, data) =>
      frame.contentWindow?.postMessage({ portal: type, ...data }, origin);

    function look() {
      const around = getComputedStyle(element);
      const only = /^(?:only )?(light|dark)(?: only)?$/.exec(around.colorScheme)?.[1];
      const theme =
        options.theme ?? only ?? (around.colorScheme.includes("dark") ? "system" : "light");
      return { theme, font: around.fontFamily, ...options.look };
    }

    async function sendLook() {
      send("look", { look: look() });
      const url = options.look?.fontUrl;
      if (!url) return;
      if (font?.url !== url)
        font = { url, bytes: fetch(url).then((response) => response.arrayBuffer()) };
      send("font", { bytes: await font.bytes });
    }

    function sendView() {
      const { top } = frame.getBoundingClientRect();
      if (page) send("view", { top: Math.max(0, -top), height: innerHeight - Math.max(0, top) });
    }

    async function newLink() {
      asked.push(Date.now());
      if (asked.filter((at) => at > Date.now() - 10_000).length > MAX_LINKS)
        throw new Error("The portal's links do not log in.");
      const url = new URL(await options.link());
      if (!/^https?:$/.test(url.protocol)) throw new Error("This is no portal link.");
      if (failures) url.searchParams.set("next", page);
      return url;
    }

    const report = (error) => (options.onError ?? console.error)(error);

    function hear({ source, origin: from, data }) {
      if (source !== frame.contentWindow || from !== origin) return;
      clearTimeout(silence);
      failures = 0;
      frame.style.opacity = "";
      away.remove();
      if (data?.portal === "ready") {
        if (page && frame.getBoundingClientRect().top < 0) frame.scrollIntoView();
        page = data.page ?? "/";
        sendLook().catch(report);
        sendView();
      } else if (data?.portal === "height") {
        frame.style.height = `${Number(data.height)}px`;
      } else if (data?.portal === "ended") {
        newLink().then(
          (url) => send("link", { url: url.href }),
          (error) => (send("link", {}), report(error)),
        );
      }
    }

    const listen = (type, action) =>
      addEventListener(type, action, { capture: true, passive: true, signal });
    listen("message", hear);
    listen("scroll", sendView);
    listen("resize", sendView);

    /* Silence is the only sign of a refused or failed frame. */
    function ping() {
      frame.contentWindow?.postMessage({ portal: "ping" }, "*");
      clearTimeout(silence);
      silence = setTimeout(recover, Math.min(3000 * 2 ** failures, 30_000));
    }

    function recover() {
      if (!frame.isConnected) return;
      if (!page)
        return console.error(
          `The portal does not answer. Is ${location.origin} among its portal origins, exactly so?`,
        );
      if (!failures++) frame.before(away);
      frame.style.opacity = 0;
      newLink().then((url) => failures && frame.contentWindow?.location.replace(url), ping);
    }

    away.role = "status";
    away.textContent = "No connection. Trying again…";
    frame.onload = ping;
    frame.title = options.title ?? "Webhooks";
    frame.allow = "clipboard-write";
    Object.assign(frame.style, { display: "block", width: "100%", height: "480px", border: "0" });
    newLink().then(
      (url) => {
        if (signal.aborted) return;
        origin = url.origin;
        frame.name = `portal ${JSON.stringify(look())}`;
        frame.src = url;
        element.append(frame);
      },
      (error) => {
        if (!options.onError && !signal.aborted)
          element.textContent = "Webhooks cannot be shown right now. Reload to try again.";
        report(error);
      },
    );

    return {
      update(changes) {
        options = { ...options, ...changes };
        if (page) sendLook().catch(report);
      },
      destroy() {
        listening.abort();
        away.remove();
        frame.remove();
      },
    };
  },
};
