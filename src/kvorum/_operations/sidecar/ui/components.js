// The components that pages consist of.

import { signal } from "@preact/signals";
import htm from "htm";
import { h } from "preact";
import { useLayoutEffect, useRef } from "preact/hooks";

import { clock } from "./queries.js";
import { addTarget, isForOneMachine } from "./commands.js";
import { isLocalStore, serverInfo } from "./gateway.js";
import { hasZeroByte } from "./shell.js";
import { decodeKey, formatShortTime, formatTimestamp, revealSpaces } from "./format.js";

export const html = htm.bind(h);

/** @typedef {import("preact").ComponentChildren} Children */
/** @typedef {NonNullable<pb.Finding["severity"]>} Severity */

/** A prefix of keys, given in base64. The empty prefix has a name, because a blank looks like an error. @param {{ of?: string }} props */
export function Prefix({ of }) {
  return of ? html`<span class="key">${revealSpaces(decodeKey(of))}</span>` : html`<span class="quiet">all keys</span>`;
}

/** Text in a table. Only words that are longer than an IPv4 address may be split across lines. @param {{ text?: string }} props */
export function Wrappable({ text = "" }) {
  return /\S{16}/.test(text) ? html`<span class="long">${text}</span>` : text;
}

// ---- Severity icons ----

const CIRCLE = html`<circle cx="7" cy="7" r="6" />`;
const SHAPES = {
  SOUND: html`${CIRCLE}<path d="M4.4 7.2 6.3 9l3.4-3.8" />`,
  NOTE: html`${CIRCLE}<path d="M7 6.5v3.6M7 4v.2" />`,
  LATER: html`${CIRCLE}<path d="M7 3.6V7l2.3 1.4" />`,
  WARNING: html`<path d="M7 1.4 13.2 12.4H.8z" /><path d="M7 5.3v3.2M7 10.3v.2" />`,
  FAILING: html`<path class="solid" d="M4.3.6h5.4l3.7 3.7v5.4l-3.7 3.7H4.3L.6 9.7V4.3z" /><path
      class="inside"
      d="M7 3.6v3.8M7 10v.2"
    />`,
  UNKNOWN: html`<circle cx="7" cy="7" r="6" stroke-dasharray="2.4 2.3" />`,
  LOCK: html`<rect x="2.2" y="6.2" width="9.6" height="7" rx="1" /><path d="M4.3 6V4a2.7 2.7 0 0 1 5.4 0v2" />`,
};
/** What screen readers say for a shape. */
const SCREEN_READER_LABELS = {
  SOUND: "",
  NOTE: "Note:",
  LATER: "Later:",
  WARNING: "Warning:",
  FAILING: "Failing:",
  UNKNOWN: "Unknown:",
  LOCK: "No permission:",
};

/**
 * A shape, a color and a word that indicate severity. Only the findings of Diagnose decide the severity.
 * @param {{ severity: Severity | "LOCK", large?: boolean }} props
 */
export function SeverityIcon({ severity, large }) {
  const side = large ? 18 : 14;
  return html`<span class="mark ${severity.toLowerCase()}"
    ><svg viewBox="0 0 14 14" width=${side} height=${side} aria-hidden="true">${SHAPES[severity]}</svg
    >${SCREEN_READER_LABELS[severity] && html`<span class="unseen">${SCREEN_READER_LABELS[severity]} </span>`}</span
  >`;
}

/**
 * A text with a severity icon, which is on the ragged side, so that numbers and names stay aligned.
 * @param {{ severity?: Severity, after?: boolean, children?: Children }} props
 */
export function SeverityText({ severity, after, children }) {
  if (!severity || severity === "SOUND") return children;
  const mark = html`<${SeverityIcon} severity=${severity} />`;
  return html`<span class="marked ${severity.toLowerCase()}">${after ? [children, html`<span class="nowrap">${" "}${mark}</span>`] : [mark, " ", children]}</span>`;
}

// ---- Times ----

/** A time, with the full date and time as a tooltip. @param {{ at: number, text?: string }} props */
export function Time({ at, text }) {
  return html`<time dateTime=${new Date(at).toISOString()} title=${formatTimestamp(at)}
    >${text ?? formatShortTime(at, clock.peek())}</time
  >`;
}

// ---- Headings ----

/**
 * A section of a page with its heading.
 * @param {{ title: Children, note?: Children, more?: Children, name?: string, children?: Children }} props
 *   `more` is at the end of the heading's line, `name` is a CSS class
 */
export function Section({ title, note, more, name = "", children }) {
  return html`<section class="part ${name}">
    <header>
      <h2>${title}</h2>
      ${note && html`<p class="quiet">${note}</p>`} ${more && html`<div class="more">${more}</div>`}
    </header>
    ${children}
  </section>`;
}

/**
 * What a page shows instead of its content, or before it: the state, the reason, and below that what to do.
 * @param {{ severity: Severity | "LOCK", title: Children, explanation?: Children, children?: Children }} props
 */
export function Notice({ severity, title, explanation, children }) {
  return html`<section class="notice">
    <div class="notice-header ${severity.toLowerCase()}">
      <${SeverityIcon} severity=${severity} large />
      <div>
        <h1>${title}</h1>
        <p class="quiet">${explanation}</p>
      </div>
    </div>
    ${children}
  </section>`;
}

// ---- Commands ----

/** The text that was copied last, while its button says "Copied". */
const copiedText = signal("");

/** @param {string} text */
export async function copyToClipboard(text) {
  try {
    await navigator.clipboard.writeText(text);
  } catch {
    // Without TLS, browsers do not provide the clipboard API, but the old way still works.
    const field = document.createElement("textarea");
    field.value = text;
    const container = document.querySelector("dialog[open]") ?? document.body;
    container.append(field);
    field.select();
    document.execCommand("copy");
    field.remove();
  }
  copiedText.value = text;
  setTimeout(() => {
    if (copiedText.peek() === text) copiedText.value = "";
  }, 2000);
}

/** Length of a command that fits on a narrow screen. Longer commands scroll, and can be focused for that. */
const MAX_UNSCROLLED_CHARS = 40;

/**
 * A command from commands.js or from a finding, with a button to copy it. `on` is the machine on which to run it.
 * @param {{ text: string, on?: string }} props
 */
export function Command({ text: command, on: machine }) {
  if (hasZeroByte(command)) return html`<span class="command"><code class="quiet">No command can take a name with a zero byte.</code></span>`;
  const text = addTarget(command, machine);
  const on = !isLocalStore && (machine || (isForOneMachine(text) && serverInfo.member));
  const isCopied = copiedText.value === text;
  return html`<span class="command">
    ${on && html`<span class="quiet machine">on ${on}</span>`}
    <code tabIndex=${text.length > MAX_UNSCROLLED_CHARS ? 0 : undefined}>${text}</code>
    <button type="button" data-copy onClick=${() => copyToClipboard(text)}>
      ${isCopied ? "Copied" : "Copy"}<span class="unseen"> ${text}</span>
    </button>
  </span>`;
}

/**
 * Advice from a member, in which backticks enclose commands and file names.
 * @param {{ text?: string, on?: string }} props `on` is the machine on which to run the commands, unless the text names one
 */
export function AdviceText({ text = "", on }) {
  return text.split(/`([^`]+)`/).map((part, index, parts) => {
    if (index % 2 === 0) return part;
    const machine = /^ on ([^ ,]*[^ ,.])/.exec(parts[index + 1] ?? "")?.[1] ?? on;
    const command = addTarget(part, machine);
    const needsMachine = !isLocalStore && !machine && isForOneMachine(command);
    return html`<code class="inline">${command}</code>${needsMachine && ` on ${serverInfo.member}`}`;
  });
}

/** @typedef {{ text: string, commands?: { text: string, on?: string }[] }} Step */

/** Steps that must be followed in this order. @param {{ label: string, steps: Step[] }} props */
export function Procedure({ label, steps }) {
  return html`<ol class="procedure" aria-label=${label}>
    ${steps.map(
      ({ text, commands = [] }) =>
        html`<li>
          <p><${AdviceText} text=${text} /></p>
          ${commands.map((command) => html`<p><${Command} ...${command} /></p>`)}
        </li>`,
    )}
  </ol>`;
}

// ---- Inline charts ----

/** How much of something is used. @param {{ part: number, severity?: Severity }} props `part` is between 0 and 1 */
export function Meter({ part, severity = "SOUND" }) {
  const width = `${Math.min(100, Math.max(0, 100 * part))}%`;
  return html`<span class="meter ${severity.toLowerCase()}" aria-hidden="true"><span style=${{ width }}></span></span>`;
}

const SPARKLINE = { width: 62, height: 16, low: 0.001, high: 1 };

/**
 * A chart as small as a word, for values from 1 ms to 1 s. It starts at the first known value, and has gaps where
 * values are unknown (-1).
 * @param {{ values?: number[], severity?: Severity }} props
 */
export function Sparkline({ values = [], severity = "SOUND" }) {
  const { width, height, low, high } = SPARKLINE;
  const span = Math.log(high / low);
  let path = "";
  let isDrawn = false;
  const first = values.findIndex((value) => value >= 0);
  values.forEach((value, index) => {
    if (value >= 0) {
      const up = Math.log(Math.min(high, Math.max(low, value)) / low) / span;
      const x = (width * (index - first)) / Math.max(1, values.length - 1 - first);
      path += `${isDrawn ? "L" : "M"}${x.toFixed(1)} ${(height - 2 - up * (height - 4)).toFixed(1)}`;
    }
    isDrawn = value >= 0;
  });
  return html`<svg class="spark ${severity.toLowerCase()}" viewBox="0 0 ${width} ${height}" width=${width} height=${height} aria-hidden="true"
    ><path d=${path}
  /></svg>`;
}

/** Growth per hour. @param {{ values?: number[] }} props */
export function GrowthBars({ values = [] }) {
  const last = values.slice(-7);
  const top = Math.max(...last, 1);
  return html`<svg class="bars" viewBox="0 0 35 13" width="35" height="13" aria-hidden="true">
    ${last.map((value, index) => {
      const high = Math.max(1, (13 * Math.max(0, value)) / top);
      return html`<rect x=${index * 5} y=${13 - high} width="4" height=${high} />`;
    })}
  </svg>`;
}

// ---- Controls ----

/**
 * A choice between a few options. Each is a link, so that it can be shared, and undone with Back.
 * @param {{ label: string, chosen: string, choices: { name: string, text: string, to: string }[] }} props
 */
export function ChoiceLinks({ label, chosen, choices }) {
  return html`<nav class="choices" aria-label=${label}>
    ${choices.map(
      ({ name, text, to }) =>
        html`<a href=${to} aria-current=${name === chosen ? "true" : undefined} data-text=${text}>${text}</a>`,
    )}
  </nav>`;
}

/**
 * A dialog that is open while it is mounted.
 * @param {{ label: string, name?: string, onClose: () => void, children?: Children }} props
 */
export function Dialog({ label, name = "", onClose, children }) {
  const dialog = useRef(/** @type {HTMLDialogElement | null} */ (null));
  // Open it immediately, because the next keystrokes are meant for it.
  useLayoutEffect(() => {
    const previousFocus = document.activeElement;
    dialog.current?.showModal();
    return () => {
      if (previousFocus instanceof HTMLElement) previousFocus.focus();
    };
  }, []);
  /** @param {MouseEvent} event */
  const handleBackdropClick = (event) => event.target === dialog.current && onClose();
  return html`<dialog ref=${dialog} class=${name} aria-label=${label} onClose=${onClose} onClick=${handleBackdropClick}>
    ${children}
  </dialog>`;
}
