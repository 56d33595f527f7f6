// "Find or run": a search field for pages, members, keys and commands.

import { signal } from "@preact/signals";
import { useEffect, useMemo, useRef, useState } from "preact/hooks";

import { RESULT_PROVIDERS } from "./palette_providers.js";
import { Dialog, copyToClipboard, html } from "./components.js";
import { sessionNumber } from "./gateway.js";
import { navigate } from "./route.js";

/** @typedef {import("./palette_providers.js").PaletteResult} PaletteResult */

/** Maximum number of results. To see others, the user types more letters. */
const MAX_RESULTS = 12;

/** The initial text of the field, or undefined while it is closed. @type {import("@preact/signals").Signal<string | undefined>} */
const paletteText = signal(undefined);

export function openPalette(text = "") {
  paletteText.value = text;
}

// What one user has typed and found is not for the next.
sessionNumber.subscribe(close);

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
  const { found, isSearching } = useResults(text);
  // A result and not a position, because keys are inserted at the top when they arrive.
  const [picked, setPicked] = useState(/** @type {PaletteResult | undefined} */ (undefined));
  const selected = picked ?? (isSearching ? undefined : found[0]);
  const position = selected ? found.indexOf(selected) : -1;
  // A key that was pressed before there was a first result.
  const [earlyKey, setEarlyKey] = useState(/** @type {KeyboardEvent | undefined} */ (undefined));
  useEffect(() => {
    if (earlyKey && !isSearching) applyKey(earlyKey);
  }, [earlyKey, isSearching]);
  const list = useRef(/** @type {HTMLElement | null} */ (null));
  useEffect(() => {
    list.current?.querySelector("[aria-selected=true]")?.scrollIntoView({ block: "nearest" });
  }, [position]);

  /** @param {string} value */
  const handleInput = (value) => {
    setText(value);
    setPicked(undefined);
    setEarlyKey(undefined);
  };
  /** Complete or activate the selected result. @param {KeyboardEvent} event */
  const applyKey = (event) => {
    if (!selected) setEarlyKey(isSearching ? event : undefined);
    else if (event.key === "Tab") handleInput(selected.text);
    else activateResult(selected, event.ctrlKey || event.metaKey);
  };
  /** @param {KeyboardEvent} event */
  const handleKeyDown = (event) => {
    if (event.key === "ArrowDown") setPicked(found[position + 1] ?? found[0]);
    else if (event.key === "ArrowUp") setPicked(found[position - 1] ?? found.at(-1));
    else if (event.key === "Enter" || event.key === "Tab") applyKey(event);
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
      aria-activedescendant=${position >= 0 ? `found-${position}` : undefined}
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
    ${!found.length && html`<p class="quiet">${isSearching ? "Searching for keys." : `No results for “${text}”.`}</p>`}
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
        batch.then((found) => setResolved((before) => new Map(before).set(batch, found)));
      }
    }
  }, [batches]);
  const all = batches.flatMap((batch) => (batch instanceof Promise ? (resolved.get(batch) ?? []) : batch));
  const found = [...all.filter(({ isLastResort }) => !isLastResort), ...all.filter(({ isLastResort }) => isLastResort)];
  return { found: found.slice(0, MAX_RESULTS), isSearching: batches.some((batch) => batch instanceof Promise && !resolved.has(batch)) };
}

/** Highlight what was typed in a result. @param {string} text @param {string} typed */
function highlightMatch(text, typed) {
  const searchText = typed.trim();
  const position = searchText ? text.toLowerCase().indexOf(searchText.toLowerCase()) : -1;
  if (position < 0) return text;
  return html`${text.slice(0, position)}<b>${text.slice(position, position + searchText.length)}</b>${text.slice(position + searchText.length)}`;
}
