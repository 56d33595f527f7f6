// Pages with several lists that can be long. They start with the first rows of each. With `all`, the address names one
// list, and `from` its first row. `search` applies to all of them.

import { Section, Time, html } from "../components.js";
import { CutOff, Unknown } from "../data_state.js";
import { buildUrlWithParams, navigate, route } from "../route.js";
import { SearchField } from "../search.js";
import { encodeKey, formatTimeOfDay, toNumber } from "../format.js";

const FIRST_ROWS = 100;
const ROWS_PER_PAGE = 1000;
/** Milliseconds by which a count may be older than its response, before the page says so. */
const MAX_COUNT_AGE_MS = 10_000;

/** @param {string[]} lists the names of the page's lists */
export function getSelection(lists) {
  const { all = "", from = "", search = "" } = route.value.params;
  const only = lists.includes(all) ? all : undefined;
  const offset = only && /^\d{1,9}$/.test(from) ? Number(from) : 0;
  const request = { limit: String(only ? ROWS_PER_PAGE : FIRST_ROWS), offset: String(offset), search: encodeKey(search) };
  return { only, offset, search, request };
}

/** @typedef {ReturnType<typeof getSelection>} Selection */

/** @param {{ label: string, selection: Selection }} props */
export function ListSearch({ label, selection }) {
  /** @param {string} search */
  const handleText = (search) => navigate(buildUrlWithParams({ search, from: undefined }), { replace: true });
  return html`<div class="tools"><${SearchField} label=${label} text=${selection.search} onText=${handleText} /></div>`;
}

/**
 * @typedef {object} ListProps
 * @property {string} name in the address
 * @property {string} title
 * @property {import("../components.js").Children} [note]
 * @property {Selection} selection
 * @property {unknown[]} [rows] undefined while loading
 * @property {string} [total]
 * @property {import("../components.js").Children} [children]
 */

/** A section with a list, and the way to its other rows. @param {ListProps} props */
export function LongList({ name, title, note, selection: { only, offset }, rows, total, children }) {
  if (only && only !== name) return null;
  const end = offset + (rows?.length ?? 0);
  const moreUrl = end < toNumber(total) ? buildUrlWithParams({ all: name, from: only && end }) : undefined;
  const back = only && html`<a href=${buildUrlWithParams({ all: undefined, from: undefined })}>All lists</a>`;
  return html`<${Section} title=${title} note=${note} more=${back}>
    ${children} ${rows && html`<${CutOff} shown=${rows.length} total=${toNumber(total)} moreUrl=${moreUrl} />`}
  <//>`;
}

/** What applies to all lists of a response. @param {{ state: { response?: pb.HeldResponse | pb.QueuesResponse, at?: number } }} props */
export function CountNotes({ state: { response, at = 0 } }) {
  const counted = toNumber(response?.counted);
  return html`${response?.limited && html`<p class="refused">This is only what your roles can read.</p>`}
  ${response?.leaderless && html`<${Unknown}>This member has no leader, so this may be out of date.<//>`}
  ${counted > 0 &&
  at - counted > MAX_COUNT_AGE_MS &&
  html`<${Unknown}>This was counted at <${Time} at=${counted} text=${formatTimeOfDay(counted)} />. Counting so many keys more often would slow the member down.<//>`}`;
}

export const UNKNOWN = html`<span class="quiet">unknown</span>`;

/** @param {string | undefined} id */
export function formatLeaseId(id) {
  return BigInt.asUintN(64, BigInt(id ?? 0)).toString(16);
}

/** A process's own name, such as its host and process ID. @param {string} [name] */
export function formatProcess(name) {
  return name?.replace(/^(\S+) (\d+)$/, "$1 (pid\u00a0$2)");
}
