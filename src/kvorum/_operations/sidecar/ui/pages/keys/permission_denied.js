// What the page shows to a user who has no permission to read a prefix: the keys in it that the user can read, or else
// the reason and how to get permission.

import { useQueries, useQuery } from "../../queries.js";
import { user } from "../../gateway.js";
import { commands } from "../../commands.js";
import { Command, Notice, SeverityIcon, html } from "../../components.js";
import { DataState } from "../../data_state.js";
import { decodeKey, formatList, revealSpaces } from "../../format.js";
import { KeyRangeText, buildRangeUrl, classifyRange, includesKey, listAllowedRanges, overlapsPrefix } from "./range.js";
import { KeyTree } from "./tree.js";

/** @typedef {import("./range.js").KeyRange} KeyRange */

/** Seconds between two requests for the user's roles, and for each role. */
const POLL_INTERVAL_SECONDS = 60;

/** @param {{ below: string, order: import("../keys.js").Order }} props */
export function ReadableKeys({ below, order }) {
  const state = useOwnPermissions();
  if (!state.response) return html`<${DataState} state=${state}><p class="refused">–</p><//>`;
  const { roles, readable } = state.response;
  const ranges = readable.filter((range) => overlapsPrefix(range, below));
  const [first] = ranges;
  if (!first) return html`<${PermissionDeniedNotice} prefix=${below} roles=${roles} readable=${readable} />`;
  const isOnePrefix = ranges.length === 1 && classifyRange(first) === "prefix";
  return html`<p class="refused">
      <${SeverityIcon} severity="LOCK" /> ${below ? "Here, user" : "User"} ${user.value?.name} can read only ${isOnePrefix ? html`<${KeyRangeText} range=${first} />` : "these keys"}
    </p>
    <${KeyTree} below=${isOnePrefix ? decodeKey(first.key) : below} ranges=${isOnePrefix ? undefined : ranges} order=${order} all=${0} />`;
}

/** Whether the user's roles are known not to allow writing a key. If they are not known, the member decides. @param {string} name */
export function useIsWriteDenied(name) {
  const { response } = useOwnPermissions();
  return Boolean(response && !response.roles.includes("root") && !response.writable.some((range) => includesKey(range, name)));
}

/**
 * Return the user's roles, and the ranges that they allow reading and writing.
 * @returns {{ response?: { roles: string[], readable: KeyRange[], writable: KeyRange[] }, rpcError?: import("../../gateway.js").RpcError }}
 */
function useOwnPermissions() {
  const account = useQuery("auth/user/get", user.value && { name: user.value.name }, POLL_INTERVAL_SECONDS);
  const roles = account.response?.roles ?? [];
  const states = useQueries("auth/role/get", (roles.includes("root") ? [] : roles).map((role) => ({ role })), POLL_INTERVAL_SECONDS);
  const missing = [account, ...states].find(({ response }) => !response);
  if (missing) return { rpcError: missing.rpcError };
  const granted = states.map(({ response = {} }) => response);
  return { response: { roles, readable: listAllowedRanges(granted, "READ"), writable: listAllowedRanges(granted, "WRITE") } };
}

/** @param {{ prefix: string, roles: string[], readable: KeyRange[] }} props */
function PermissionDeniedNotice({ prefix, roles, readable }) {
  const name = user.value?.name ?? "";
  const what = revealSpaces(prefix) || "all keys";
  const command = commands.grantRead(prefix, name, roles[0]);
  return html`<${Notice} severity="LOCK" title="You do not have permission to read ${what}" explanation=${explainDenial(name, roles, prefix)}>
    <section class="part">
      <header><h2>To get access</h2></header>
      <p class="step"><b>Ask a user with the role root</b> to run:</p>
      <${Command} text=${command} />
      ${roles.length > 0 && html`<p class="quiet">This also gives access to all other users with the role ${roles[0]}.</p>`}
      ${readable.map((range) => html`<p class="step"><a href=${buildRangeUrl(range)}>Go to <${KeyRangeText} range=${range} /></a>, which you can read</p>`)}
    </section>
  <//>`;
}

/** @param {string} name @param {string[]} roles @param {string} prefix */
function explainDenial(name, roles, prefix) {
  if (!roles.length) return `User ${name} has no roles.`;
  const what = prefix ? "this prefix" : "all keys";
  if (roles.length === 1) return `User ${name} has the role ${roles[0]}. This role does not include ${what}.`;
  return `User ${name} has the roles ${formatList(roles)}. ${roles.length === 2 ? "Neither" : "None"} of them includes ${what}.`;
}

