// The search field that "/" focuses.

import { useEffect, useRef, useState } from "preact/hooks";

import { html } from "./components.js";

/** Milliseconds without typing after which the search starts. */
const DEBOUNCE_MS = 250;

const SEARCH_ICON = html`<svg class="icon" viewBox="0 0 14 14" width="14" height="14" aria-hidden="true"
  ><circle cx="6" cy="6" r="4.6" /><path d="m9.5 9.5 3.7 3.7"
/></svg>`;

/**
 * @typedef {object} SearchProps
 * @property {string} label
 * @property {string} [hint] the placeholder
 * @property {string} text
 * @property {(text: string) => void} onText called when the user stops typing
 * @property {(text: string) => void} [onEnter]
 */

/** @param {SearchProps} props */
export function SearchField({ label, hint = label, text, onText, onEnter }) {
  const timer = useRef(0);
  const [typed, setTyped] = useState(text);
  // The text that was passed to `onText` comes back through the address. By then, the user may have typed more, which
  // must not be overwritten. Any other text belongs to another view.
  const lastSubmitted = useRef(text);
  useEffect(() => {
    if (text !== lastSubmitted.current) setTyped(text);
    lastSubmitted.current = text;
  }, [text]);
  // Otherwise, the search would change the address of the next page.
  useEffect(() => () => clearTimeout(timer.current), []);
  /** @param {string} value */
  const submitText = (value) => {
    clearTimeout(timer.current);
    lastSubmitted.current = value;
    onText(value);
  };
  /** @param {InputEvent} event */
  const handleInput = ({ target }) => {
    const { value } = /** @type {HTMLInputElement} */ (target);
    setTyped(value);
    clearTimeout(timer.current);
    timer.current = setTimeout(() => submitText(value), DEBOUNCE_MS);
  };
  /** @param {KeyboardEvent} event */
  const handleKeyDown = (event) => {
    if (event.key === "Escape") {
      setTyped("");
      submitText("");
    } else if (event.key === "Enter") {
      clearTimeout(timer.current);
      (onEnter ?? submitText)(typed);
    } else if (event.key === "ArrowDown") {
      /** @type {HTMLElement | null} */ (document.querySelector("main table [data-row]"))?.focus();
    } else {
      return;
    }
    event.preventDefault();
  };
  return html`<span class="search">
    ${SEARCH_ICON}
    <input
      type="search"
      data-search
      aria-label=${label}
      aria-keyshortcuts="/"
      placeholder=${hint}
      autocomplete="off"
      autocapitalize="none"
      spellcheck=${false}
      value=${typed}
      onInput=${handleInput}
      onKeyDown=${handleKeyDown}
    />
    <kbd aria-hidden="true">/</kbd>
  </span>`;
}
