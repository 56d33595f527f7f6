// What "Find or run" finds. To add something, add a function to RESULT_PROVIDERS.

import { getCachedResponse } from "./queries.js";
import { RpcError, callRpc, isLocalStore, serverInfo, user } from "./gateway.js";
import { hasLetterShortcuts, showShortcutHelp, toggleLetterShortcuts } from "./help.js";
import { applyTheme, saveSetting } from "./theme.js";
import { commands, isForOneMachine } from "./commands.js";
import { hasZeroByte } from "./shell.js";
import { PAGES } from "./pages.js";
import { buildUrl } from "./route.js";
import { logOut } from "./session.js";
import { buildRangeUrl, listAllowedRanges } from "./pages/keys/range.js";
import { decodeKey, encodeKey, formatCount, formatKeyCount, formatSize, revealSpaces } from "./format.js";

/**
 * @typedef {object} PaletteResult has one of `to`, `copy` and `run`
 * @property {string} group the heading of its group
 * @property {string} text
 * @property {string} [note]
 * @property {string} [to] an address to go to
 * @property {string} [copy] a command
 * @property {() => void} [run]
 * @property {boolean} [isLastResort] whether to list it after all others
 */

/** @typedef {(text: string) => PaletteResult[] | Promise<PaletteResult[]>} ResultProvider gets what was typed */

/** Notes do not count, because they contain names that the user may be searching for as keys. @param {string} text @param {PaletteResult[]} all */
function filterResults(text, all) {
  const searchText = text.toLowerCase();
  return all.filter((item) => item.text.toLowerCase().includes(searchText));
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
/** Timeout of the search for keys in seconds. It is short, because Enter waits for it. */
const SEARCH_TIMEOUT_SECONDS = 3;
let latestSearchId = 0;

/** @type {ResultProvider} */
function findKeys(text) {
  latestSearchId += 1;
  return text.length < 2 ? [] : searchKeys(text, latestSearchId);
}

/** @param {string} text @param {number} searchId @returns {Promise<PaletteResult[]>} */
async function searchKeys(text, searchId) {
  await new Promise((resolve) => setTimeout(resolve, DEBOUNCE_MS));
  if (searchId !== latestSearchId) return [];
  const request = { prefix: encodeKey(text), limit: String(MAX_KEY_RESULTS) };
  const allKeys = { group: "Keys", text, to: buildUrl("keys", { below: text }) };
  try {
    const { nodes = [], more, keys = 0 } = await callRpc("insight/tree", request, { timeoutSeconds: SEARCH_TIMEOUT_SECONDS });
    return [...nodes.map(describeNode), ...(more ? [{ ...allKeys, note: `all ${formatCount(keys)} keys with this prefix` }] : [])];
  } catch (error) {
    if (!(error instanceof RpcError)) throw error;
    if (error.isDenied) return searchOwnRanges(text);
    return [{ ...allKeys, note: "the search has failed: try it on the page Keys", isLastResort: true }];
  }
}

/** A user who may read only `shop/` cannot list the keys that start with `shop`. @param {string} text @returns {Promise<PaletteResult[]>} */
async function searchOwnRanges(text) {
  const how = { timeoutSeconds: SEARCH_TIMEOUT_SECONDS };
  try {
    const { roles = [] } = await callRpc("auth/user/get", { name: user.peek()?.name ?? "" }, how);
    const ranges = listAllowedRanges(await Promise.all(roles.map((role) => callRpc("auth/role/get", { role }, how))), "READ");
    return ranges
      .filter(({ key }) => decodeKey(key).startsWith(text))
      .slice(0, MAX_KEY_RESULTS)
      .map((range) => ({ group: "Keys", text: revealSpaces(decodeKey(range.key)), to: buildRangeUrl(range) }));
  } catch (error) {
    if (!(error instanceof RpcError)) throw error;
    return [];
  }
}

/** @param {pb.TreeNode} node @returns {PaletteResult} */
function describeNode({ name, is_key: isKey, keys = "0", value_size: bytes = "0" }) {
  const key = decodeKey(name);
  const note = isKey ? formatSize(bytes) : formatKeyCount(keys);
  return { group: "Keys", text: revealSpaces(key), note, to: buildUrl("keys", isKey ? { k: key } : { below: key }) };
}

/** @type {ResultProvider} */
function findPermissionLinks(text) {
  if (isLocalStore || !text.startsWith("/")) return [];
  return [{ group: "Go to", text: `Who can access ${text}`, to: buildUrl("users", { prefix: text }) }];
}

/** @type {ResultProvider} */
function findCommands(text) {
  if (!text.startsWith("/") || hasZeroByte(text)) return [];
  const needsMachine = !isLocalStore && isForOneMachine(commands.getPrefix(text));
  const group = needsMachine ? `Copy a command to run on ${serverInfo.member}` : "Copy a command";
  return [
    { group, text: commands.getPrefix(text), note: "all keys with this prefix" },
    { group, text: commands.watchPrefix(text), note: "show changes as they happen" },
    { group, text: commands.exportPrefix(text), note: "save as JSON or YAML" },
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
  return filterResults(text, [
    { group, text: "Show keyboard shortcuts", note: "?", run: showShortcutHelp },
    { group, text: "Dark theme", run: makeThemeSetter("dark") },
    { group, text: "Light theme", run: makeThemeSetter("light") },
    { group, text: "Use the system's theme", note: "light or dark", run: makeThemeSetter("") },
    { group, text: `Turn single-letter shortcuts ${hasLetterShortcuts() ? "off" : "on"}`, note: "", run: toggleLetterShortcuts },
    ...(user.value && !user.value.isProxied ? [{ group, text: "Log out", note: `${user.value.name} on ${serverInfo.cluster}`, run: logOut }] : []),
  ]);
}

/** @type {ResultProvider[]} */
export const RESULT_PROVIDERS = [findKeys, findPagesAndMembers, findPermissionLinks, findCommands, findActions];
