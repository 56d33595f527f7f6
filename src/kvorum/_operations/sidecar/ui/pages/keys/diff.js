// The differences between two values, line by line.

import { diffArrays } from "diff";

import { html } from "../../components.js";
import { CutOff } from "../../data_state.js";
import { formatCount } from "../../format.js";

/**
 * @typedef {object} DiffLine
 * @property {"" | "+" | "−"} sign
 * @property {number} [before] its number in the old value
 * @property {number} [after] its number in the new one
 * @property {string} text
 * @property {[number, number]} [changed] the part that was added or removed
 */

/** Timeout of one comparison in milliseconds. Two long texts with little in common could take minutes. */
const DIFF_TIMEOUT_MS = 100;
/** Maximum number of lines to show. */
const MAX_LINES = 2000;
/** Number of unchanged lines to show around each change. */
const CONTEXT_LINES = 3;
/** A value with at most this many lines is shown completely. */
const MAX_UNCOLLAPSED_LINES = 60;

/** @param {string[]} before @param {string[]} after @returns {DiffLine[]} */
export function diffLines(before, after) {
  const parts = diffArrays(before, after, { timeout: DIFF_TIMEOUT_MS }) ?? [
    { removed: true, added: false, value: before },
    { removed: false, added: true, value: after },
  ];
  /** @type {DiffLine[]} */
  const lines = [];
  let [old, fresh] = [0, 0];
  /** @type {DiffLine[]} */
  let deletions = [];
  for (const { added, removed, value } of parts) {
    const partLines = value.map((text) => /** @type {DiffLine} */ ({
      sign: added ? "+" : removed ? "−" : "",
      before: added ? undefined : ++old,
      after: removed ? undefined : ++fresh,
      text,
    }));
    if (added) partLines.forEach((line, index) => markChangedRange(deletions[index], line));
    deletions = removed ? partLines : [];
    // One by one, because a call cannot have a million arguments.
    for (const line of partLines) lines.push(line);
  }
  return lines;
}

/** Find the changed part of a line, if most of the line is the same. @param {DiffLine | undefined} old @param {DiffLine} fresh */
function markChangedRange(old, fresh) {
  if (!old) return;
  const shorter = Math.min(old.text.length, fresh.text.length);
  let start = 0;
  while (start < shorter && old.text[start] === fresh.text[start]) start += 1;
  let end = 0;
  while (end < shorter - start && old.text.at(-1 - end) === fresh.text.at(-1 - end)) end += 1;
  if (2 * (start + end) < shorter) return;
  // Extend it to whole words: if 20 becomes 40, mark both digits.
  while (start > 0 && isWordChar(fresh.text[start - 1])) start -= 1;
  while (end > 0 && isWordChar(fresh.text.at(-end))) end -= 1;
  old.changed = [start, old.text.length - end];
  fresh.changed = [start, fresh.text.length - end];
}

/** @param {string | undefined} char */
function isWordChar(char) {
  return /[\p{L}\p{N}_]/u.test(char ?? "");
}

/** The number of added and removed lines: "+3 −1". @param {DiffLine[]} lines */
export function formatDiffStat(lines) {
  const fresh = lines.filter(({ sign }) => sign === "+").length;
  const deletions = lines.filter(({ sign }) => sign === "−").length;
  return [fresh && `+${formatCount(fresh)}`, deletions && `−${formatCount(deletions)}`].filter(Boolean).join(" ") || "0";
}

/** Replace long sections of unchanged lines by their length. @param {DiffLine[]} lines @returns {(DiffLine | number)[]} */
function collapseUnchanged(lines) {
  if (lines.length <= MAX_UNCOLLAPSED_LINES) return lines;
  const isNear = lines.map(() => false);
  lines.forEach(({ sign }, index) => sign && isNear.fill(true, Math.max(0, index - CONTEXT_LINES), index + CONTEXT_LINES + 1));
  /** @type {(DiffLine | number)[]} */
  const kept = [];
  lines.forEach((line, index) => {
    const last = kept.at(-1);
    if (isNear[index]) kept.push(line);
    else if (typeof last === "number") kept[kept.length - 1] = last + 1;
    else kept.push(1);
  });
  return kept;
}

/** A value with line numbers. @param {{ lines: string[] }} props */
export function NumberedLines({ lines }) {
  const rest = lines.length - MAX_LINES;
  return html`<div class="code" tabindex="0" role="region" aria-label="Value">
    ${lines.slice(0, MAX_LINES).map((text, index) => html`<div class="line"><span class="no">${index + 1}</span><code>${text}</code></div>`)}
    ${rest > 0 && html`<p class="quiet">${formatCount(rest)} more lines. To see them all, run the command below.</p>`}
  </div>`;
}

/** @param {{ lines: DiffLine[] }} props */
export function DiffView({ lines }) {
  const visible = collapseUnchanged(lines);
  return html`<div class="code difference" tabindex="0" role="region" aria-label="Difference">
    ${visible.slice(0, MAX_LINES).map((line) =>
      typeof line === "number"
        ? html`<p class="quiet">${formatCount(line)} unchanged line${line === 1 ? "" : "s"}</p>`
        : html`<div class="line ${{ "+": "new", "−": "gone", "": "" }[line.sign]}">
            <span class="no">${line.before}</span><span class="no">${line.after}</span><span class="sign">${line.sign}</span
            ><code>${highlightChange(line)}${line.sign && line.text.endsWith("\r") && html`<span class="quiet" title="Carriage return">\\r</span>`}</code>
          </div>`,
    )}
    <${CutOff} shown=${MAX_LINES} total=${visible.length} />
    ${!lines.some(({ sign }) => sign) && html`<p class="quiet">No differences.</p>`}
  </div>`;
}

/** @param {DiffLine} line */
function highlightChange({ sign, text, changed }) {
  if (!changed || changed[0] === changed[1]) return text;
  const [start, end] = changed;
  const part = text.slice(start, end);
  return html`${text.slice(0, start)}${sign === "+" ? html`<b>${part}</b>` : html`<s>${part}</s>`}${text.slice(end)}`;
}
