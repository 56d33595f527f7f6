// Ranges of keys, as permissions have them.

import { html } from "../../components.js";
import { decodeKey, encodeKey, revealSpaces } from "../../format.js";
import { buildUrl } from "../../route.js";

/** @typedef {{ key?: string, range_end?: string }} KeyRange in base64, as in a request */

/** The end of a range that has no end. */
const OPEN_END = "\0";

/** @param {string} prefix one character for each byte */
function getPrefixEnd(prefix) {
  const stem = prefix.replace(/\xff+$/, "");
  return stem ? stem.slice(0, -1) + String.fromCharCode(stem.charCodeAt(stem.length - 1) + 1) : OPEN_END;
}

/** @param {KeyRange} range @returns {"key" | "prefix" | "open" | "bounded"} */
export function classifyRange({ key = "", range_end: end }) {
  if (!end) return "key";
  if (atob(end) === getPrefixEnd(atob(key))) return "prefix";
  return atob(end) === OPEN_END ? "open" : "bounded";
}

/** Whether a range has room for a key with a prefix. @param {KeyRange} range @param {string} prefixText */
export function overlapsPrefix({ key = "", range_end: end = "" }, prefixText) {
  const [start, stop, prefix] = [atob(key), atob(end), atob(encodeKey(prefixText))];
  return start.startsWith(prefix) || (start < prefix && (stop === OPEN_END || prefix < stop));
}

/** @param {KeyRange} range @param {string} keyText */
export function includesKey({ key = "", range_end: end = "" }, keyText) {
  const [start, stop, name] = [atob(key), atob(end), atob(encodeKey(keyText))];
  return stop ? start <= name && (stop === OPEN_END || name < stop) : name === start;
}

/**
 * Return the ranges that some roles allow reading, or writing.
 * @param {pb.Calls["auth/role/get"][1][]} roles @param {"READ" | "WRITE"} access
 * @returns {KeyRange[]}
 */
export function listAllowedRanges(roles, access) {
  const permissions = roles.flatMap(({ perm = [] }) => perm).filter(({ permType: kind = "READ" }) => kind === access || kind === "READWRITE");
  const distinct = new Map(permissions.map(({ key, range_end: end }) => [`${key} ${end}`, { key, range_end: end }]));
  return [...distinct.values()];
}

/** @param {KeyRange} range */
export function buildRangeUrl(range) {
  const kind = classifyRange(range);
  const name = decodeKey(range.key);
  return buildUrl("keys", { k: kind === "key" ? name : undefined, below: kind === "prefix" ? name : undefined });
}

/** @param {{ range: KeyRange }} props */
export function KeyRangeText({ range }) {
  const [start, end] = [range.key, range.range_end].map((key) => html`<span class="key">${revealSpaces(decodeKey(key))}</span>`);
  const kind = classifyRange(range);
  if (kind === "bounded") return html`${start} to ${end} <span class="quiet">(exclusive)</span>`;
  return html`${start} <span class="quiet">${{ key: "(one key)", prefix: "(prefix)", open: "and all after it" }[kind]}</span>`;
}
