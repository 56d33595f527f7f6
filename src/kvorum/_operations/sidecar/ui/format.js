// Formats numbers, times, sizes and keys.

const MINUTE_SECONDS = 60;
const HOUR_SECONDS = 60 * MINUTE_SECONDS;
const DAY_SECONDS = 24 * HOUR_SECONDS;
const YEAR_SECONDS = 365 * DAY_SECONDS;
const MONTHS = ["Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec"];
/** A no-break space. */
const NBSP = "\u00a0";

/**
 * Read a number from JSON, in which 64-bit numbers are strings.
 * @param {string | number | undefined} value
 */
export function toNumber(value) {
  return Number(value ?? 0);
}

/** 1,204,311 @param {string | number} value */
export function formatCount(value) {
  return Math.round(Number(value)).toLocaleString("en-US").replace("-", "−");
}

/** 1 key, or 3,500 keys @param {string | number} count */
export function formatKeyCount(count) {
  return `${formatCount(count)} ${Number(count) === 1 ? "key" : "keys"}`;
}

/** A rate, with a decimal place if it is low: 1,240, 0.2 or <0.1 @param {number} value */
export function formatRate(value) {
  if (value > 0 && value < 0.05) return "<0.1";
  return value > 0 && value < 9.95 ? value.toFixed(1).replace(/\.0$/, "") : formatCount(value);
}

/** @param {number} value @param {string[]} units @param {number} base */
function formatScaled(value, units, base) {
  let unit = 0;
  let amount = Math.abs(value);
  // Write 1.0 MiB rather than 1,000 KiB, whatever the base.
  while (amount >= 999.5 && unit < units.length - 1) {
    amount /= base;
    unit += 1;
  }
  const digits = unit && amount < 9.95 ? 1 : 0;
  return `${value < 0 ? "−" : ""}${amount.toFixed(digits)}${NBSP}${units[unit]}`;
}

/** A size on disk: 1.9 GiB @param {string | number} bytes */
export function formatSize(bytes) {
  const value = Number(bytes);
  return value ? formatScaled(value, ["B", "KiB", "MiB", "GiB", "TiB"], 1024) : "0";
}

/** Growth: +41 MiB @param {number} bytes */
export function formatGrowth(bytes) {
  return Math.abs(bytes) < 1 ? "0" : `${bytes > 0 ? "+" : ""}${formatSize(bytes).replace(".0", "")}`;
}

/** An amount of traffic: 140 kB, 64.7 MB @param {number} bytes */
export function formatTraffic(bytes) {
  if (bytes < 1) return "0";
  return bytes < 999_500 ? formatScaled(bytes, ["B", "kB"], 1000) : `${(bytes / 1e6).toFixed(1)}${NBSP}MB`;
}

/** A duration: 331 ms, 1.9 s @param {number} seconds */
export function formatDuration(seconds) {
  if (seconds >= 0.9995) return `${seconds.toFixed(seconds < 9.95 ? 1 : 0)}${NBSP}s`;
  const amount = seconds * 1000;
  if (amount > 0 && amount < 0.05) return `<0.1${NBSP}ms`;
  return `${amount > 0 && amount < 0.95 ? amount.toFixed(1) : amount.toFixed(0)}${NBSP}ms`;
}

/** A time span in a single unit: 6 min, 31 h, 64 days @param {number} seconds */
export function formatAge(seconds) {
  const amount = Math.max(0, seconds);
  if (amount < 90) return `${Math.floor(amount)}${NBSP}s`;
  if (amount < 90 * MINUTE_SECONDS) return `${Math.floor(amount / MINUTE_SECONDS)}${NBSP}min`;
  if (amount < 2 * DAY_SECONDS) return `${Math.floor(amount / HOUR_SECONDS)}${NBSP}h`;
  if (amount < 2 * YEAR_SECONDS) return `${Math.floor(amount / DAY_SECONDS)}${NBSP}days`;
  return `${Math.floor(amount / YEAR_SECONDS)}${NBSP}years`;
}

/** 61% @param {number} part @param {number} total */
export function formatPercent(part, total) {
  return `${total > 0 ? Math.round((100 * part) / total) : 0}%`;
}

/** A difference with its sign: +0.01 s @param {number} seconds */
export function formatOffset(seconds) {
  const text = Math.abs(seconds).toFixed(2);
  const sign = Number(text) === 0 ? "" : seconds < 0 ? "−" : "+";
  return `${sign}${text}${NBSP}s`;
}

/** @param {number} value */
function padTwoDigits(value) {
  return String(value).padStart(2, "0");
}

/** 10:31 @param {number} time in milliseconds since 1970 */
export function formatHourMinute(time) {
  const at = new Date(time);
  return `${padTwoDigits(at.getUTCHours())}:${padTwoDigits(at.getUTCMinutes())}`;
}

/** 10:31:08 @param {number} time */
export function formatTimeOfDay(time) {
  return `${formatHourMinute(time)}:${padTwoDigits(new Date(time).getUTCSeconds())}`;
}

/** 18 Dec, with the year if it is far away @param {number} time @param {number} now */
export function formatDate(time, now) {
  const at = new Date(time);
  const text = `${at.getUTCDate()}${NBSP}${MONTHS[at.getUTCMonth()]}`;
  return Math.abs(time - now) < 300 * DAY_SECONDS * 1000 ? text : `${text}${NBSP}${at.getUTCFullYear()}`;
}

/** @param {number} time @param {number} now */
export function isToday(time, now) {
  return Math.floor(time / DAY_SECONDS / 1000) === Math.floor(now / DAY_SECONDS / 1000);
}

/** 10:31 if it is today, otherwise 18 Dec 16:20 @param {number} time @param {number} now */
export function formatShortTime(time, now) {
  return isToday(time, now) ? formatHourMinute(time) : `${formatDate(time, now)}${NBSP}${formatHourMinute(time)}`;
}

/** The full date and time @param {number} time */
export function formatTimestamp(time) {
  return `${new Date(time).toISOString().replace("T", " ").slice(0, 19)} UTC`;
}

/** @param {string | undefined} base64 */
export function decodeBase64(base64) {
  return Uint8Array.from(atob(base64 ?? ""), (char) => char.charCodeAt(0));
}

/** What may need escaping: control characters, a backslash before "x" and two digits, and non-ASCII. */
const ESCAPE_CANDIDATES =
  /[\0-\x1f\x7f]|\\(?=x[0-9a-f]{2})|[\xc2-\xdf][\x80-\xbf]|[\xe0-\xef][\x80-\xbf]{2}|[\xf0-\xf4][\x80-\xbf]{3}|[\x80-\xff]/g;

/**
 * Format the bytes of a key. Bytes that are not valid UTF-8, or not visible, become \x and two digits. `encodeKey` reverses
 * this.
 * @param {string | undefined} base64
 */
export function decodeKey(base64) {
  return atob(base64 ?? "").replace(ESCAPE_CANDIDATES, (sign) => (sign.length > 1 && decodeVisibleChar(sign)) || sign.replace(/[^]/g, escapeByte));
}

/** @param {string} char */
function escapeByte(char) {
  return `\\x${char.charCodeAt(0).toString(16).padStart(2, "0")}`;
}

/** Invisible characters. Some reverse the direction of the text after them, so that a name looks like another one. */
const INVISIBLE_CHARS = /[\p{C}\p{Zl}\p{Zp}]/u;

/** Decode a UTF-8 character, or return an empty string if it is invalid or invisible. @param {string} sign its bytes */
function decodeVisibleChar(sign) {
  try {
    const char = decodeURIComponent(sign.replace(/[^]/g, (byte) => `%${byte.charCodeAt(0).toString(16)}`));
    return INVISIBLE_CHARS.test(char) ? "" : char;
  } catch {
    return "";
  }
}

/**
 * Escape the spaces that a reader would miss: at either end of a key or of one of its parts, repeated ones, and unusual ones.
 * @param {string} key as `decodeKey` returns it
 */
export function revealSpaces(key) {
  const escape = (/** @type {string} */ spaces) => String.fromCharCode(...new TextEncoder().encode(spaces)).replace(/[^]/g, escapeByte);
  return key.replace(/(?<=^|\/)\s+|\s+(?=$|\/)|\s{2,}|[^\S ]/g, escape);
}

/** Return a key as other programs need it, unless some of its bytes can only be written as escapes. @param {string} key as `decodeKey` returns it */
export function unescapeKey(key) {
  return /\\x(?!5c)[0-9a-f]{2}/.test(key) ? key : key.replaceAll("\\x5c", "\\");
}

/** Return the key that a text names if its backslashes are no escapes, as in C:\x86\bin. @param {string} text */
export function readLiterally(text) {
  return decodeKey(encodeBase64(new TextEncoder().encode(text)));
}

/** Characters to keep at each end of a long name. */
const NAME_END_CHARS = 80;

/** Leave out the middle of a name that would fill the screen. @param {string} name */
export function shortenName(name) {
  const chars = [...name];
  return chars.length > 3 * NAME_END_CHARS ? [...chars.slice(0, NAME_END_CHARS), "…", ...chars.slice(-NAME_END_CHARS)].join("") : name;
}

/** Encode a text for a field of type bytes. @param {string} keyText */
export function encodeKey(keyText) {
  const encoder = new TextEncoder();
  const data = keyText
    .split(/(\\x[0-9a-f]{2})/)
    .flatMap((part, index) => (index % 2 ? Number.parseInt(part.slice(2), 16) : [...encoder.encode(part)]));
  return encodeBase64(Uint8Array.from(data));
}

/** @param {Uint8Array} data */
export function encodeBase64(data) {
  let binary = "";
  // In pieces, because a call cannot have a million arguments.
  for (let at = 0; at < data.length; at += 8192) binary += String.fromCharCode(...data.subarray(at, at + 8192));
  return btoa(binary);
}

/** "n1, n2 and n3" @param {string[]} names */
export function formatList(names) {
  return names.length < 2 ? names.join("") : `${names.slice(0, -1).join(", ")} and ${names.at(-1)}`;
}
