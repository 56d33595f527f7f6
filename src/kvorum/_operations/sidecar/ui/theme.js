// The theme, light or dark. By default, it follows the system. The browser stores this choice, and whether single-letter
// shortcuts are on, but nothing secret.

import { signal } from "@preact/signals";

/** Changes when the colors change, for components that are not drawn by CSS. */
export const themeVersion = signal(0);

/** @param {string} name */
export function loadSetting(name) {
  try {
    return localStorage.getItem(name) ?? "";
  } catch {
    return ""; // the browser does not allow storage here
  }
}

/** @param {string} name @param {string} value */
export function saveSetting(name, value) {
  try {
    if (value) localStorage.setItem(name, value);
    else localStorage.removeItem(name);
  } catch {
    // As above. The setting then lasts until the page is closed.
  }
}

/** @param {string} [theme] light, dark, or empty to follow the system */
export function applyTheme(theme = loadSetting("theme")) {
  document.documentElement.dataset.theme = theme;
  themeVersion.value += 1;
}

matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => {
  themeVersion.value += 1;
});
