// Detects whether a value is JSON, YAML, text or bytes, and splits it into lines to show and compare.

import { decodeBase64 } from "../../format.js";

/**
 * @typedef {object} Value
 * @property {"JSON" | "YAML" | "text" | "bytes" | "empty"} kind
 * @property {string | undefined} text the original text, or undefined for bytes
 * @property {string[]} lines the lines to show
 */

const HEX_ROW_BYTES = 16;

/** @param {string | undefined} base64 @param {string} key @returns {Value} */
export function parseValue(base64, key) {
  const data = decodeBase64(base64);
  if (!data.length) return { kind: "empty", text: "", lines: [] };
  const text = decodeText(data);
  if (text === undefined) return { kind: "bytes", text, lines: formatHexDump(data) };
  if (isJson(text)) return { kind: "JSON", text, lines: (text.trim().includes("\n") ? text : indentJson(text)).split("\n") };
  return { kind: isYaml(text, key) ? "YAML" : "text", text, lines: text.split("\n") };
}

/** @param {Uint8Array} data */
function decodeText(data) {
  try {
    const text = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(data);
    return /[\0-\x08\x0b\x0c\x0e-\x1f\x7f]/.test(text) ? undefined : text;
  } catch {
    return undefined;
  }
}

/** Whether a text is a JSON object or array. A single number counts as text. @param {string} text */
export function isJson(text) {
  if (!/^\s*[{[]/.test(text)) return false;
  try {
    JSON.parse(text);
    return true;
  } catch {
    return false;
  }
}

/** @param {string} text @param {string} key */
function isYaml(text, key) {
  if (/\.ya?ml$/.test(key)) return true;
  const lines = text.split("\n", 50).filter((line) => line.trim() && !line.startsWith("#"));
  return lines.length > 1 && lines.every((line) => /^---$|^\s*(- |[\w."'/-]+:( |$))/.test(line));
}

/**
 * Indent JSON that is on a single line. It is not parsed, because that would change large numbers.
 * @param {string} text
 */
export function indentJson(text) {
  let depth = 0;
  const line = () => `\n${"  ".repeat(depth)}`;
  return text.replace(/"(?:[^"\\]|\\.)*"|[{[]\s*[}\]]|[{}[\]:,]|\s+/g, (token) => {
    if (/^\s/.test(token)) return "";
    if (token.length > 1) return token.startsWith('"') ? token : token.replace(/\s/g, "");
    if (token === ":") return ": ";
    if (token === ",") return `,${line()}`;
    if (token === '"') return token;
    depth += /[{[]/.test(token) ? 1 : -1;
    return /[{[]/.test(token) ? token + line() : line() + token;
  });
}

/** A hex dump, with the printable characters beside it. @param {Uint8Array} data */
function formatHexDump(data) {
  const lines = [];
  for (let offset = 0; offset < data.length; offset += HEX_ROW_BYTES) {
    const row = [...data.subarray(offset, offset + HEX_ROW_BYTES)];
    const digits = row.map((byte) => byte.toString(16).padStart(2, "0")).join(" ");
    const printable = row.map((byte) => (byte < 32 || byte > 126 ? "·" : String.fromCharCode(byte))).join("");
    lines.push(`${offset.toString(16).padStart(6, "0")}  ${digits.padEnd(3 * HEX_ROW_BYTES)} ${printable}`);
  }
  return lines;
}
