// Light or dark: as chosen by the switch of the documentation, or else as the system prefers. Runs before the page is drawn.
"use strict";

(function () {
  const system = matchMedia("(prefers-color-scheme: dark)");

  // Material for MkDocs saves its palette under the path of the site.
  function chosen() {
    try {
      return JSON.parse(localStorage.getItem(`${new URL("..", location).pathname}.__palette`))?.color?.scheme;
    } catch {
      return undefined; // the browser denies storage
    }
  }

  function apply() {
    const scheme = chosen();
    document.documentElement.classList.toggle("dark", scheme ? scheme === "slate" : system.matches);
    document.dispatchEvent(new Event("schemechange"));
  }

  apply();
  system.addEventListener("change", apply);
})();
