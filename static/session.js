/* An ended session leads to the login page, unless that would lose what was entered into a form.
   Then the page stays, and nothing is sent or stored. */
"use strict";

(() => {
  const KEEPS_NO_INPUT = "#selection, [hx-trigger=change]";
  const REFUSED = "[aria-invalid=true], form:has(.note[role=alert]) [name]";
  const edited = new Set();
  let redirected = -Infinity;

  addEventListener("pageshow", () => (redirected = -Infinity));
  document.addEventListener("input", ({ target }) => edited.add(target));

  const unsavedFields = () =>
    [...edited, ...document.querySelectorAll(REFUSED)].filter(
      ({ form }) => form?.matches("[method=post]") && !form.matches(KEEPS_NO_INPUT),
    );
  const showsUnsavedInput = () => unsavedFields().some((field) => field.offsetParent);

  function hideSecrets() {
    for (const each of document.querySelectorAll("[data-readable]")) each.remove();
    for (const each of document.querySelectorAll("[type=password]")) each.value = "";
  }

  function stay() {
    hideSecrets();
    alarm(
      "Your session has ended, so this form cannot be saved. Copy what you typed, then reload.",
    );
  }

  /* A frame could not log in again. */
  document.addEventListener("webhooks:out", () => {
    if (showsUnsavedInput()) hideSecrets();
    else location.reload();
  });

  /* The page follows one redirect. An ended session sends one to each live region, and a double click may get two. */
  document.addEventListener("htmx:before:response", (event) => {
    const { response } = event.detail.ctx;
    if (!response.headers.has("HX-Redirect")) return;
    if (response.status === 401 && showsUnsavedInput()) {
      event.preventDefault();
      stay();
    } else if (event.timeStamp - redirected < 5_000) {
      event.preventDefault(); // a second redirect would abort the first
    } else redirected = event.timeStamp;
  });

  /* The login page redirects if there is a session, and refuses the token of an earlier one. */
  async function maySend(form) {
    const answer = await fetch(`${document.documentElement.dataset.prefix ?? ""}/login`, {
      headers: { "HX-Request": "true", "X-CSRF-Token": form.elements.csrf_token.value },
      redirect: "manual",
    }).catch(() => null);
    if (!answer || answer.status >= 500) {
      alarm("The server cannot be reached, so nothing was saved. Try again.");
      return false;
    }
    if (!answer.ok && answer.status !== 403) return true;
    if (window.renewSession) return renewSession();
    stay();
    return false;
  }

  /* The answer to a form replaces the page, so the form makes sure of the session first. */
  const checking = new WeakSet();
  let checked = null;
  document.addEventListener("submit", async (event) => {
    const { target: form, submitter } = event;
    if (event.defaultPrevented || form.method !== "post" || form === checked) return;
    if (!window.renewSession && !unsavedFields().some((field) => field.form === form)) return;
    event.preventDefault();
    if (checking.has(form)) return;
    checking.add(form);
    checked = (await maySend(form)) ? form : null;
    checking.delete(form);
    checked?.requestSubmit(submitter);
    checked = null;
  });
})();
