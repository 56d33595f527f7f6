// The keyboard shortcuts that work on every page. Events that a page has already handled are ignored here.

import { hasLetterShortcuts, showShortcutHelp } from "./help.js";
import { PAGES } from "./pages.js";
import { openPalette } from "./palette.js";
import { navigate } from "./route.js";

/** Maximum time between "g" and the second letter, in milliseconds. */
const SEQUENCE_TIMEOUT_MS = 1500;

let sequenceStartTime = 0;

/** @type {Record<string, () => void>} */
const LETTER_ACTIONS = {
  "/": () => {
    const field = /** @type {HTMLInputElement | null} */ (document.querySelector("main [data-search]"));
    // Select the old search text, so that typing replaces it.
    if (field) field.select();
    else openPalette();
  },
  "?": showShortcutHelp,
  g: () => {
    sequenceStartTime = Date.now();
  },
  c: () => {
    const row = document.activeElement?.closest("tr, li");
    const button = row?.querySelector("[data-copy]") ?? document.querySelector("main [data-copy]");
    if (button instanceof HTMLElement) button.click();
  },
  j: () => moveRowFocus(1),
  k: () => moveRowFocus(-1),
};

/** Focus the next or the previous row. @param {number} step 1 or -1 */
function moveRowFocus(step) {
  const rows = /** @type {HTMLElement[]} */ ([...document.querySelectorAll("main [data-row]")]);
  const visible = rows.filter((row) => row.offsetParent !== null || row.getClientRects().length);
  const index = visible.indexOf(/** @type {HTMLElement} */ (document.activeElement));
  const next = index < 0 ? visible[0] : visible[index + step];
  next?.focus();
}

/** @param {KeyboardEvent} event */
function handleKeyDown(event) {
  const { key } = event;
  if (event.defaultPrevented) return;
  if (key.toLowerCase() === "k" && (event.ctrlKey || event.metaKey)) {
    event.preventDefault();
    openPalette();
    return;
  }
  const target = /** @type {HTMLElement} */ (event.target);
  if (event.ctrlKey || event.metaKey || event.altKey || target.closest("input, select, textarea, dialog, [contenteditable]")) return;
  if (target.matches("[data-row]") && (key === "ArrowDown" || key === "ArrowUp")) {
    event.preventDefault();
    moveRowFocus(key === "ArrowDown" ? 1 : -1);
  } else if (hasLetterShortcuts()) {
    const isSecond = Date.now() - sequenceStartTime < SEQUENCE_TIMEOUT_MS;
    sequenceStartTime = 0;
    const page = isSecond && PAGES.find(({ name }) => name[0]?.toLowerCase() === key);
    const action = page ? () => navigate(`#/${page.path}`) : LETTER_ACTIONS[key];
    if (!action) return;
    event.preventDefault();
    action();
  }
}

export function installShortcuts() {
  addEventListener("keydown", handleKeyDown);
}
