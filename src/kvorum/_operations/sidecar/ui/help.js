// The list of keyboard shortcuts, and the setting that turns single-letter shortcuts off.

import { signal } from "@preact/signals";

import { Dialog, html } from "./components.js";
import { loadSetting, saveSetting } from "./theme.js";

const SHORTCUTS_OFF_SETTING = "letters-off";

const SHORTCUTS = [
  ["Ctrl K", "find or run"],
  ["/", "search this page"],
  ["g", "then a page's first letter"],
  ["↑ ↓ or j k", "select a row"],
  ["← →", "collapse or expand a prefix"],
  ["Enter", "open the selected row"],
  ["c", "copy the command"],
  ["Esc", "close"],
  ["?", "show this list"],
];

/** The list of shortcuts while it is open. @type {import("@preact/signals").Signal<import("./components.js").Children>} */
export const helpDialog = signal(undefined);

export function hasLetterShortcuts() {
  return !loadSetting(SHORTCUTS_OFF_SETTING);
}

export function toggleLetterShortcuts() {
  saveSetting(SHORTCUTS_OFF_SETTING, hasLetterShortcuts() ? "yes" : "");
}

export function showShortcutHelp() {
  const close = () => {
    helpDialog.value = undefined;
  };
  helpDialog.value = html`<${Dialog} label="Keyboard shortcuts" name="keys" onClose=${close}>
    <h2>Keyboard shortcuts</h2>
    <dl>
      ${SHORTCUTS.map(([key, description]) => html`<div><dt><kbd>${key}</kbd></dt><dd>${description}</dd></div>`)}
    </dl>
    <p class="quiet">To turn single-letter shortcuts off, press Ctrl K and type “shortcuts”.</p>
  <//>`;
}
