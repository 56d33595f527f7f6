// The tree of keys. Each level is a separate query, and only requests as many names as the user has scrolled to. So a
// million keys cost no more than those that are visible.

import { Fragment } from "preact";
import { useEffect, useRef, useState } from "preact/hooks";

import { outage, useQuery } from "../../queries.js";
import { GrowthBars, Meter, html } from "../../components.js";
import { CutOff, DataState } from "../../data_state.js";
import { buildUrlWithParams, navigate, route } from "../../route.js";
import { decodeKey, encodeKey, formatCount, formatGrowth, formatPercent, formatSize, readLiterally, revealSpaces, shortenName, toNumber } from "../../format.js";
import { buildKeyUrl } from "./address.js";
import { KeyRangeText, classifyRange } from "./range.js";

/** @typedef {import("../keys.js").Order} Order */
/** @typedef {import("./range.js").KeyRange} KeyRange */

/** Number of names to request at first. */
export const INITIAL_NAME_COUNT = "100";
/** The same for an inner level. It is smaller, so that the outer level stays visible. */
const INITIAL_NESTED_NAME_COUNT = 20;
/** Maximum number of names to show at once. The rest is on further pages. */
const MAX_NAMES = 1000;
/** Minimum share of the total size for which to show a meter. */
const MIN_METER_FRACTION = 0.01;
/** Seconds between two requests for a level. */
const POLL_INTERVAL_SECONDS = 15;
/** In the address: no level is open, not even the one with the selected key. */
const ALL_COLLAPSED = "-";

/** The prefixes of the open levels. The address lists only the innermost ones. @returns {string[]} */
function getOpenPrefixes() {
  const { open, k: key } = route.value.params;
  if (open === ALL_COLLAPSED) return [];
  if (open !== undefined) return open.split("\n");
  const end = key?.lastIndexOf("/") ?? -1;
  return key && end > 0 ? [key.slice(0, end + 1)] : [];
}

/** The address with a level opened or closed. @param {string} name @param {string} parent */
function buildToggleUrl(name, parent) {
  const open = getOpenPrefixes();
  const isOpen = open.some((item) => item.startsWith(name));
  const kept = isOpen ? open.filter((item) => !item.startsWith(name)) : open.filter((item) => !name.startsWith(item));
  const added = isOpen ? parent : name;
  const all = added && !kept.some((item) => item.startsWith(added)) ? [...kept, added] : kept;
  return buildUrlWithParams({ open: all.join("\n") || ALL_COLLAPSED });
}

/**
 * @param {{ below: string, order: Order, all: number, ranges?: KeyRange[] }} props
 *   `all` is the total size. `ranges` replace the first level, for a user who cannot list it
 */
export function KeyTree({ below, order, all, ranges }) {
  const { from } = route.value.params;
  return html`<table class="picked tree" aria-label="Keys">
    <thead>
      <tr>
        <th scope="col" style=${{ "--share": "33%" }}>Key</th>
        <th scope="col" class="figure" style=${{ "--share": "13%" }}>Keys</th>
        <th scope="col" class="figure" style=${{ "--share": "20%" }}>Size</th>
        <th scope="col" class="figure wide" style=${{ "--share": "15%" }}>History</th>
        <th scope="col" class="figure wide" style=${{ "--share": "19%" }}>Per day</th>
      </tr>
    </thead>
    <tbody onKeyDown=${handleKeyDown}>
      ${from && html`<tr><td colspan="5"><a data-row href=${buildUrlWithParams({ from: undefined })}>Before ${revealSpaces(from)}</a></td></tr>`}
      ${ranges
        ? ranges.map((range) => html`<${RangeRows} key=${`${range.key} ${range.range_end}`} range=${range} order=${order} />`)
        : html`<${TreeLevel} key=${`${below}\n${from}\n${order}`} prefix=${below} from=${from} parent="" depth=${0} order=${order} all=${all} />`}
    </tbody>
  </table>`;
}

/** The left and right arrows collapse and expand a level. @param {KeyboardEvent} event */
function handleKeyDown(event) {
  const row = /** @type {HTMLElement} */ (event.target);
  const isOpen = row.getAttribute("aria-expanded");
  const requiredState = { ArrowRight: "false", ArrowLeft: "true" }[event.key];
  if (!requiredState || event.altKey || event.ctrlKey || event.metaKey) return;
  if (isOpen === requiredState) row.click();
  else if (event.key === "ArrowLeft") findParentRow(row)?.focus();
  else return;
  event.preventDefault();
}

/** @param {HTMLElement} row */
function findParentRow(row) {
  const all = /** @type {HTMLElement[]} */ ([...document.querySelectorAll(".tree [data-depth]")]);
  const depth = Number(row.dataset["depth"]);
  return all.slice(0, all.indexOf(row)).findLast((item) => Number(item.dataset["depth"]) < depth);
}

/**
 * @typedef {object} LevelProps
 * @property {string} prefix
 * @property {string} parent the outer level, if this one can be collapsed
 * @property {string} [from] the name before the first one
 * @property {number} depth
 * @property {Order} order
 * @property {number} all
 */

/** @param {LevelProps} props */
function TreeLevel({ prefix, parent, from, depth, order, all }) {
  const key = route.value.params["k"] ?? "";
  const hasSelectedKey = key.slice(0, key.lastIndexOf("/") + 1) === prefix;
  const [limit, setLimit] = useState(depth && !hasSelectedKey ? INITIAL_NESTED_NAME_COUNT : Number(INITIAL_NAME_COUNT));
  const request = { prefix: encodeKey(prefix), limit: String(limit), order, ...(from && { after: encodeKey(from) }) };
  const state = useQuery("insight/tree", request, depth ? POLL_INTERVAL_SECONDS : 10);
  const { response, rpcError } = state;
  const last = useRef(response);
  // Keep showing the old names while more are loading.
  if (response) last.current = response;
  const { nodes = [], more, keys } = last.current ?? {};
  if (rpcError && !response) return html`<${MessageRow} depth=${depth}>${rpcError.isDenied ? "You do not have permission to see these keys." : formatSentence(rpcError.message)}<//>`;
  if (!last.current) return html`<${MessageRow} depth=${depth}>–<//>`;
  const rest = toNumber(keys) - nodes.reduce((sum, node) => sum + toNumber(node.keys), 0);
  const isSelectedKeyCutOff = more && key !== "" && key.startsWith(prefix) && !nodes.some((node) => leadsTo(node, key));
  return html`<${Fragment}>
    ${rpcError && !outage.value && html`<${MessageRow} depth=${depth}><${DataState} state=${state} /><//>`}
    ${nodes.map((node) => html`<${TreeNode} key=${node.name} node=${node} prefix=${prefix} parent=${parent} depth=${depth} order=${order} all=${all} />`)}
    ${!nodes.length && html`<${MessageRow} depth=${depth}><${NoMatches} /><//>`}
    ${more &&
    html`<${LoadMoreRow}
      key=${limit}
      depth=${depth}
      text=${from ? "More" : `${formatCount(rest)} more`}
      loadsOnScroll=${limit > INITIAL_NESTED_NAME_COUNT && Boolean(response)}
      to=${limit >= MAX_NAMES && response ? buildUrlWithParams({ below: prefix, from: decodeKey(nodes.at(-1)?.name), open: undefined }) : undefined}
      onMore=${() => setLimit(limit < 100 ? 100 : Math.min(MAX_NAMES, 3 * limit))}
    />`}
    ${isSelectedKeyCutOff && html`<${SelectedBranch} prefix=${prefix} parent=${parent} depth=${depth} order=${order} all=${all} />`}
  <//>`;
}

/** Whether a name is a key, or a level that contains it. @param {pb.TreeNode} node @param {string} key */
function leadsTo(node, key) {
  const name = decodeKey(node.name);
  return node.is_key ? key === name : key.startsWith(name);
}

/** The name that leads to the selected key, in a level that has not been loaded that far. @param {Omit<LevelProps, "from">} props */
function SelectedBranch(props) {
  const key = route.value.params["k"] ?? "";
  const end = key.indexOf("/", props.prefix.length + 1) + 1;
  const name = encodeKey(end ? key.slice(0, end) : key);
  const { nodes: [first] = [], keys } = useQuery("insight/tree", { prefix: name, limit: "1" }, POLL_INTERVAL_SECONDS).response ?? {};
  if (!first || (!end && first.name !== name)) return null;
  return html`<${TreeNode} ...${props} node=${end ? { name, keys } : first} />`;
}

function NoMatches() {
  const { below = "" } = route.value.params;
  const literal = readLiterally(below);
  return html`No keys have this prefix. The search matches only the start of a name.${" "}
  ${literal !== decodeKey(encodeKey(below)) &&
  html`It reads ${"\\x"} and two digits as one byte. <a href=${buildUrlWithParams({ below: literal })}>Search for the text as typed</a>`}`;
}

/** The keys that one permission covers. Only prefixes have levels and sizes. @param {{ range: KeyRange, order: Order }} props */
function RangeRows({ range, order }) {
  const kind = classifyRange(range);
  const isPlainRange = kind !== "key" && kind !== "prefix";
  const request = { ...range, keys_only: true, serializable: true, limit: INITIAL_NAME_COUNT };
  const state = useQuery("kv/range", isPlainRange ? request : undefined, POLL_INTERVAL_SECONDS);
  /** @param {pb.TreeNode} node @param {number} depth */
  const renderNode = (node, depth) => html`<${TreeNode} key=${node.name} node=${node} prefix="" parent="" depth=${depth} order=${order} all=${0} isNameOnly />`;
  if (!isPlainRange) return renderNode({ name: range.key, is_key: kind === "key" }, 0);
  const { kvs = [], more, count } = state.response ?? {};
  return html`<${MessageRow} depth=${0}><${KeyRangeText} range=${range} /><${DataState} state=${state} /><//>
    ${kvs.map(({ key }) => renderNode({ name: key, is_key: true }, 1))}
    ${state.response && !kvs.length && html`<${MessageRow} depth=${1}>No keys are in this range.<//>`}
    ${more && html`<${MessageRow} depth=${1}><${CutOff} shown=${kvs.length} total=${toNumber(count)} />Search for a prefix to see others.<//>`}`;
}

/** A message from the member, as a sentence. @param {string} message */
function formatSentence(message) {
  const text = message.replace("kvorum: ", "");
  // Other messages start with a name, or are sentences already.
  return text === message ? text : `${text.charAt(0).toUpperCase()}${text.slice(1)}.`;
}

/** @param {{ depth: number, children?: import("../../components.js").Children }} props */
function MessageRow({ depth, children }) {
  return html`<tr><td colspan="5" class="quiet" style=${{ "--depth": depth }}>${children}</td></tr>`;
}

/**
 * The button for the rest of a level. After the first click, scrolling loads more names.
 * @param {{ depth: number, text: string, loadsOnScroll: boolean, to?: string, onMore: () => void }} props
 */
function LoadMoreRow({ depth, text, loadsOnScroll, to, onMore }) {
  const row = useRef(/** @type {HTMLElement | null} */ (null));
  useEffect(() => {
    if (to || !loadsOnScroll || !row.current) return undefined;
    const observer = new IntersectionObserver(([entry]) => entry?.isIntersecting && onMore(), { rootMargin: "200px" });
    observer.observe(row.current);
    return () => observer.disconnect();
  }, [loadsOnScroll, to]);
  const content = to
    ? html`<a data-row data-depth=${depth} href=${to}>${text}</a>`
    : html`<button type="button" data-row data-depth=${depth} onClick=${onMore}>${text}</button>`;
  return html`<tr ref=${row}><td colspan="5" class="more" style=${{ "--depth": depth }}>${content}</td></tr>`;
}

const CHEVRON_ICON = html`<svg class="icon" viewBox="0 0 14 14" width="12" height="12" aria-hidden="true"><path d="m5 3 4 4-4 4" /></svg>`;

/** @param {Omit<LevelProps, "from"> & { node: pb.TreeNode, isNameOnly?: boolean }} props */
function TreeNode({ node, prefix, parent, depth, order, all, isNameOnly }) {
  const name = decodeKey(node.name);
  const label = shortenName(revealSpaces(name.slice(getLevelPrefix(prefix).length) || name));
  const isOpen = !node.is_key && getOpenPrefixes().some((item) => item.startsWith(name));
  const isSelected = node.is_key && route.value.params["k"] === name;
  const to = node.is_key ? buildKeyUrl(name) : buildToggleUrl(name, parent);
  return html`<${Fragment}>
    <tr class="leads ${isSelected ? "chosen" : ""}">
      <th scope="row" style=${{ "--depth": depth }}>
        <a
          href=${to}
          class="key"
          data-row
          data-depth=${depth}
          title=${revealSpaces(name)}
          aria-expanded=${node.is_key ? undefined : String(isOpen)}
          aria-current=${isSelected ? "true" : undefined}
          onClick=${(/** @type {MouseEvent} */ event) => handleLinkClick(event, to)}
          >${!node.is_key && CHEVRON_ICON}${label}</a
        >
      </th>
      ${isNameOnly
        ? html`<td></td><td class="figure quiet">–</td><td class="wide"></td><td class="wide"></td>`
        : html`<td class="figure">${!node.is_key && formatCount(node.keys ?? 0)}</td><${SizeCells} node=${node} all=${all} />`}
    </tr>
    ${isOpen && html`<${TreeLevel} prefix=${name} parent=${name} depth=${depth + 1} order=${order} all=${all} />`}
  <//>`;
}

/**
 * The common prefix of a level's names, which is not repeated. After a search for "/app/ses", the name is "sessions/".
 * @param {string} prefix
 */
function getLevelPrefix(prefix) {
  return prefix.slice(0, prefix.includes("/") ? prefix.lastIndexOf("/") + 1 : prefix.search(/[^:.|]*$/));
}

/** Open the link without scrolling to the top. @param {MouseEvent} event @param {string} to */
function handleLinkClick(event, to) {
  if (event.ctrlKey || event.metaKey || event.shiftKey) return;
  event.preventDefault();
  navigate(to);
}

/** @param {{ node: pb.TreeNode, all: number }} props */
function SizeCells({ node, all }) {
  const { live, history, growth: more, growth_history: hours } = node.size ?? {};
  const totalSize = toNumber(live) + toNumber(history);
  const bytes = node.is_key ? toNumber(node.value_size) : node.size && totalSize;
  return html`<${Fragment}>
    <td class="figure">
      ${totalSize >= MIN_METER_FRACTION * all && all > 0 && html`<${Meter} part=${totalSize / all} />`}
      <span class="beside">${bytes === undefined ? html`<span class="quiet">–</span>` : formatSize(bytes)}</span>
    </td>
    <td class="figure wide">
      ${node.is_key ? html`<span class="quiet">version ${formatCount(node.version ?? 0)}</span>` : node.size ? formatPercent(toNumber(history), totalSize) : html`<span class="quiet">–</span>`}
    </td>
    <td class="figure wide">
      ${hours?.some((value) => value > 0) && html`<${GrowthBars} values=${hours} />`}${more === undefined ? html`<span class="quiet">–</span>` : formatGrowth(more)}
    </td>
  <//>`;
}

