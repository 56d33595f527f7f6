// Converts between a value's text and that of a text field. Browsers turn every line break in a field into LF, and a byte
// order mark would be an invisible character that one can type in front of.

import { diffLines } from "./diff.js";

const BYTE_ORDER_MARK = /^\ufeff/;
const LINE_BREAK = /\r\n?|\n/g;

/** @param {string} text */
export function toFieldText(text) {
  return text.replace(BYTE_ORDER_MARK, "").replace(LINE_BREAK, "\n");
}

/**
 * Return the edited text with the byte order mark and the line breaks of the original. A line that was kept or changed
 * keeps its line break, and a new one gets that of the line above.
 * @param {string} edited @param {string} original
 */
export function fromFieldText(edited, original) {
  const mark = BYTE_ORDER_MARK.test(edited) ? "" : (BYTE_ORDER_MARK.exec(original)?.[0] ?? "");
  if (!original.includes("\r")) return mark + edited;
  const oldBreaks = original.match(LINE_BREAK) ?? [];
  const lines = edited.split("\n");
  const origins = findOrigins(toFieldText(original).split("\n"), lines);
  let lineBreak = oldBreaks[0];
  const restored = lines.slice(0, -1).map((line, index) => {
    lineBreak = oldBreaks[origins[index] ?? -1] ?? lineBreak;
    return line + lineBreak;
  });
  return mark + restored.join("") + lines.at(-1);
}

/** For each new line, return the index of the old one that it keeps or replaces. @param {string[]} oldLines @param {string[]} newLines */
function findOrigins(oldLines, newLines) {
  /** @type {(number | undefined)[]} */
  const origins = [];
  /** @type {number[]} */
  let removed = [];
  for (const { sign, before = 0 } of diffLines(oldLines, newLines)) {
    if (sign === "−") removed.push(before - 1);
    else origins.push(sign ? removed.shift() : before - 1);
    if (!sign) removed = [];
  }
  return origins;
}
