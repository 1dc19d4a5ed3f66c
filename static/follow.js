/* "Follow" mode: loads new rows automatically, but only while the list is scrolled to the top
   and nothing is selected, focused or hovered. */
"use strict";

(() => {
  const KEY = "fencepost.follow";
  const kept = "portal" in document.documentElement.dataset ? {} : sessionStorage; // as in live.js
  const isOn = () => kept[KEY] === "1";
  const IN_USE = "#rows :focus, #rows:hover, #rows input:checked, dialog[open]";

  function show() {
    const box = document.getElementById("follow");
    if (box) box.checked = isOn();
  }

  function follow() {
    const news = document.querySelector("#new-rows a");
    if (news && isOn() && scrollY === 0 && !document.querySelector(IN_USE)) news.click();
  }

  document.addEventListener("change", (event) => {
    if (event.target.id !== "follow") return;
    kept[KEY] = event.target.checked ? "1" : "0";
    follow();
  });
  document.addEventListener("htmx:after:swap", () => {
    show();
    follow();
  });
  show();
})();
