// What "Find or run" finds. To add something, add a function to RESULT_PROVIDERS.

import { clearResponses, getCachedResponse } from "./queries.js";
import { callRpc, logOut, serverInfo, user } from "./gateway.js";
import { hasLetterShortcuts, showShortcutHelp, toggleLetterShortcuts } from "./help.js";
import { applyTheme, saveSetting } from "./theme.js";
import { PAGES } from "./pages.js";
import { buildUrl } from "./route.js";
import { decodeKey, encodeKey, formatKeyCount, formatSize, shellQuote } from "./format.js";

/**
 * @typedef {object} PaletteResult has one of `to`, `copy` and `run`
 * @property {string} group the heading of its group
 * @property {string} text
 * @property {string} [note]
 * @property {string} [to] an address to go to
 * @property {string} [copy] a command
 * @property {() => void} [run]
 */

/** @typedef {(text: string) => PaletteResult[] | Promise<PaletteResult[]>} ResultProvider gets what was typed */

/** @param {string} text @param {PaletteResult[]} all */
function filterResults(text, all) {
  const searchText = text.toLowerCase();
  return all.filter((item) => `${item.text} ${item.note ?? ""}`.toLowerCase().includes(searchText));
}

/** @type {ResultProvider} */
function findPagesAndMembers(text) {
  const members = (getCachedResponse("insight/diagnose")?.members ?? []).map(({ name = "" }) => name);
  return filterResults(text, [
    ...PAGES.map(({ name, path }) => ({ group: "Go to", text: name, note: `g ${name[0]?.toLowerCase()}`, to: `#/${path}` })),
    ...members.map((name) => ({ group: "Go to", text: `Member ${name}`, to: buildUrl(["members", name]) })),
  ]);
}

/** Milliseconds without typing after which the search for keys starts. */
const DEBOUNCE_MS = 200;
/** Maximum number of keys among the results. */
const MAX_KEY_RESULTS = 5;
let latestSearchId = 0;

/** @type {ResultProvider} */
async function findKeys(text) {
  const searchId = ++latestSearchId;
  if (text.length < 2) return [];
  await new Promise((resolve) => setTimeout(resolve, DEBOUNCE_MS));
  if (searchId !== latestSearchId) return [];
  const { nodes = [] } = await callRpc("insight/tree", { prefix: encodeKey(text), limit: String(MAX_KEY_RESULTS) });
  return nodes.map(({ name, is_key: isKey, keys: keyCount, value_size: bytes }) => {
    const key = decodeKey(name);
    const to = isKey ? buildUrl("keys", { k: key }) : buildUrl("keys", { below: key });
    return { group: "Keys", text: key, note: isKey ? formatSize(bytes ?? 0) : formatKeyCount(keyCount ?? 0), to };
  });
}

/** @type {ResultProvider} */
function findPermissionLinks(text) {
  if (!text.startsWith("/")) return [];
  return [{ group: "Go to", text: `Who can access ${text}`, to: buildUrl("users", { prefix: text }) }];
}

/** @type {ResultProvider} */
function findCommands(text) {
  if (!text.startsWith("/")) return [];
  const key = shellQuote(text);
  const group = "Copy a command";
  return [
    { group, text: `kvorumctl get ${key} --prefix`, note: "all keys with this prefix" },
    { group, text: `kvorumctl watch ${key} --prefix`, note: "show changes as they happen" },
    { group, text: `kvorumctl export ${key}`, note: "save as JSON or YAML" },
  ].map((item) => ({ ...item, copy: item.text }));
}

/** @type {ResultProvider} */
function findActions(text) {
  const group = "Run";
  /** @param {string} name */
  const makeThemeSetter = (name) => () => {
    saveSetting("theme", name);
    applyTheme(name);
  };
  const handleLogout = () => {
    clearResponses();
    logOut();
  };
  return filterResults(text, [
    { group, text: "Show keyboard shortcuts", note: "?", run: showShortcutHelp },
    { group, text: "Dark", note: "theme", run: makeThemeSetter("dark") },
    { group, text: "Light", note: "theme", run: makeThemeSetter("light") },
    { group, text: "Use the system's theme", note: "light or dark", run: makeThemeSetter("") },
    { group, text: `Turn single-letter shortcuts ${hasLetterShortcuts() ? "off" : "on"}`, note: "", run: toggleLetterShortcuts },
    ...(user.value && !user.value.isProxied ? [{ group, text: "Log out", note: `${user.value.name} on ${serverInfo.cluster}`, run: handleLogout }] : []),
  ]);
}

/** @type {ResultProvider[]} */
export const RESULT_PROVIDERS = [findKeys, findPagesAndMembers, findPermissionLinks, findCommands, findActions];
