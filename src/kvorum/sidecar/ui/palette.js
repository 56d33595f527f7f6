// "Find or run": a search field for pages, members, keys and commands.

import { signal } from "@preact/signals";
import { useEffect, useMemo, useRef, useState } from "preact/hooks";

import { RESULT_PROVIDERS } from "./palette_providers.js";
import { Dialog, copyToClipboard, html } from "./components.js";
import { navigate } from "./route.js";

/** @typedef {import("./palette_providers.js").PaletteResult} PaletteResult */

/** Maximum number of results. To see others, the user types more letters. */
const MAX_RESULTS = 12;

/** The initial text of the field, or undefined while it is closed. @type {import("@preact/signals").Signal<string | undefined>} */
const paletteText = signal(undefined);

export function openPalette(text = "") {
  paletteText.value = text;
}

export function Palette() {
  return paletteText.value === undefined ? null : html`<${PaletteDialog} initialText=${paletteText.value} />`;
}

function close() {
  paletteText.value = undefined;
}

/** @param {PaletteResult} found @param {boolean} [inTab] */
function activateResult(found, inTab) {
  if (found.to && inTab) {
    open(found.to, "_blank", "noopener");
    return;
  }
  if (found.copy) copyToClipboard(found.copy);
  close();
  if (found.to) navigate(found.to);
  found.run?.();
}

/** @param {{ initialText: string }} props */
function PaletteDialog({ initialText }) {
  const [text, setText] = useState(initialText);
  const [position, setPosition] = useState(0);
  const found = useResults(text);
  const list = useRef(/** @type {HTMLElement | null} */ (null));
  useEffect(() => {
    list.current?.querySelector("[aria-selected=true]")?.scrollIntoView({ block: "nearest" });
  }, [position]);

  /** @param {string} value */
  const handleInput = (value) => {
    setText(value);
    setPosition(0);
  };
  /** @param {KeyboardEvent} event */
  const handleKeyDown = (event) => {
    const selected = found[position];
    const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
    if (step) setPosition((position + step + found.length) % Math.max(1, found.length));
    else if (event.key === "Tab" && selected) handleInput(selected.text);
    else if (event.key === "Enter" && selected) activateResult(selected, event.ctrlKey || event.metaKey);
    else return;
    event.preventDefault();
  };
  return html`<${Dialog} label="Find or run" name="palette" onClose=${close}>
    <input
      type="text"
      role="combobox"
      aria-label="Find or run"
      aria-expanded="true"
      aria-controls="found"
      aria-activedescendant=${found.length ? `found-${position}` : undefined}
      autocomplete="off"
      autocapitalize="none"
      spellcheck=${false}
      autofocus
      value=${text}
      onInput=${(/** @type {InputEvent} */ event) => handleInput(/** @type {HTMLInputElement} */ (event.target).value)}
      onKeyDown=${handleKeyDown}
    />
    <div id="found" role="listbox" aria-label="Results" ref=${list}>
      ${found.map(
        (item, index) => html`
          ${item.group !== found[index - 1]?.group && html`<div class="group quiet" role="presentation">${item.group}</div>`}
          <div id="found-${index}" role="option" aria-selected=${index === position} onClick=${() => activateResult(item)}>
            <span class=${item.copy || item.text.startsWith("/") ? "key" : ""}>${highlightMatch(item.text, text)}</span>
            <span class="quiet">${item.note}${index === position && html` <kbd>Enter</kbd>`}</span>
          </div>
        `,
      )}
    </div>
    ${!found.length && html`<p class="quiet">No results for “${text}”.</p>`}
    <footer class="quiet"><span><kbd>↑ ↓</kbd> select</span><span><kbd>Tab</kbd> complete</span><span><kbd>Ctrl Enter</kbd> new tab</span><span><kbd>Esc</kbd> close</span></footer>
  <//>`;
}

/**
 * Return the results of all providers, in order. Results that take time are added when they arrive.
 * @param {string} text
 */
function useResults(text) {
  const batches = useMemo(() => RESULT_PROVIDERS.map((find) => find(text.trim())), [text]);
  const [resolved, setResolved] = useState(/** @type {Map<unknown, PaletteResult[]>} */ (new Map()));
  useEffect(() => {
    for (const batch of batches) {
      if (batch instanceof Promise) {
        batch.then((found) => setResolved((before) => new Map(before).set(batch, found)), () => {});
      }
    }
  }, [batches]);
  return batches.flatMap((batch) => (batch instanceof Promise ? (resolved.get(batch) ?? []) : batch)).slice(0, MAX_RESULTS);
}

/** Highlight what was typed in a result. @param {string} text @param {string} typed */
function highlightMatch(text, typed) {
  const searchText = typed.trim();
  const position = searchText ? text.toLowerCase().indexOf(searchText.toLowerCase()) : -1;
  if (position < 0) return text;
  return html`${text.slice(0, position)}<b>${text.slice(position, position + searchText.length)}</b>${text.slice(position + searchText.length)}`;
}
