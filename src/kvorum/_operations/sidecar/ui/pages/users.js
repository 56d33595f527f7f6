// Who can read and write a key or a prefix, and through which roles.

import { useQuery } from "../queries.js";
import { commands } from "../commands.js";
import { Command, Notice, Section, Time, html } from "../components.js";
import { CutOff, DataState, StaleCopyNotice } from "../data_state.js";
import { buildUrlWithParams, navigate, route } from "../route.js";
import { SearchField } from "../search.js";
import { Table } from "../table.js";
import { encodeKey, formatCount, formatRate, revealSpaces, toNumber } from "../format.js";
import { KeyRangeText } from "./keys/range.js";

/** Maximum number of users whose traffic is requested. */
const MAX_TRAFFIC_USERS = 100;
/** Maximum number of ranges to list in a row. */
const MAX_NAMES_PER_ROW = 3;
/** A user who was active within this many milliseconds is shown as active now. */
const ACTIVE_WINDOW_MS = 60_000;

export function Page() {
  const { prefix = "", key } = route.value.params;
  const { response: status, rpcError: statusError } = useQuery("auth/status", {}, 30);
  const rights = useQuery("insight/rights", key ? { prefix: encodeKey(key), exact: true } : { prefix: encodeKey(prefix) }, 15);
  // Permissions only apply if authentication is enabled, which a member cannot tell without a majority.
  const isStatusKnown = status || statusError?.isDenied;
  /** @type {typeof rights} */
  const state = isStatusKnown ? rights : { rpcError: rights.rpcError ?? statusError };
  const { response } = state;
  const trafficRequest = { range: "3600", limit: String(MAX_TRAFFIC_USERS), average: true };
  const traffic = useQuery("insight/traffic", status?.enabled ? trafficRequest : undefined, 30);
  if (status && !status.enabled) return html`<${AuthDisabledNotice} />`;
  const permissions = response && (response.rights ?? []);
  /** @param {string} text */
  const search = (text) => navigate(buildUrlWithParams({ prefix: text, key: undefined }), { replace: true });
  return html`<div class="tools"><${SearchField} label="Prefix" text=${prefix} onText=${search} /></div>
    <${StaleCopyNotice} />
    <${Section}
      title=${html`Who can access ${describeKeys(key, prefix)}`}
      note=${permissions && `${permissions.length} of ${response.users ?? 0} users`}
    >
      <${DataState} state=${state}><${PermissionTable} permissions=${permissions} now=${state.at ?? 0} traffic=${traffic.response} /><//>
      ${response && html`<${DataState} state=${traffic} />`}
    <//>`;
}

/** @param {string | undefined} key @param {string} prefix */
function describeKeys(key, prefix) {
  if (!key && !prefix) return "any key";
  return html`${key ? "the key" : "keys that start with"} <span class="key">${revealSpaces(key || prefix)}</span>`;
}

/**
 * How much of the prefix a user can read, or write.
 * @param {{ extent: pb.Right["reads"], starts?: string[], ends?: string[], count?: string }} props
 */
function Access({ extent = "NOTHING", starts = [], ends = [], count }) {
  if (extent === "ALL") return route.value.params["key"] ? "yes" : "all";
  if (extent === "NOTHING") return html`<span class="quiet">no</span>`;
  const ranges = starts.map((key, index) => html`<div><${KeyRangeText} range=${{ key, range_end: ends[index] }} /></div>`);
  const total = toNumber(count ?? starts.length);
  return html`${ranges.slice(0, MAX_NAMES_PER_ROW)}
  ${total > MAX_NAMES_PER_ROW &&
  html`<details>
    <summary>${formatCount(total - MAX_NAMES_PER_ROW)} more</summary>
    ${ranges.slice(MAX_NAMES_PER_ROW)}<${CutOff} shown=${ranges.length} total=${total} />
  </details>`}`;
}

/** How much a user has sent in the last hour. @param {string} name @param {pb.TrafficResponse} [traffic] */
function formatRequestRate(name, traffic) {
  const senders = traffic?.users ?? [];
  const load = senders.find(({ user }) => user === name);
  if (load) return formatRate(load.calls ?? 0);
  const isComplete = traffic && !traffic.silent && senders.length < MAX_TRAFFIC_USERS;
  return isComplete ? "0" : undefined;
}

/** When a user last sent a request. Members forget this when they restart. @param {pb.Right} right @param {number} now */
function formatLastSeen({ last_seen: time }, now) {
  if (time === undefined) return undefined;
  return now - toNumber(time) < ACTIVE_WINDOW_MS ? "now" : html`<${Time} at=${toNumber(time)} />`;
}

/** @param {{ permissions?: pb.Right[], now: number, traffic?: pb.TrafficResponse }} props */
function PermissionTable({ permissions, now, traffic }) {
  /** @type {import("../table.js").Column<pb.Right>[]} */
  const columns = [
    { header: "User", width: 84, cell: ({ user }) => user },
    { header: "Reads", width: 142, cell: (row) => html`<${Access} extent=${row.reads} starts=${row.reads_below} ends=${row.reads_until} count=${row.read_ranges} />` },
    { header: "Writes", width: 142, cell: (row) => html`<${Access} extent=${row.writes} starts=${row.writes_below} ends=${row.writes_until} count=${row.write_ranges} />` },
    { header: "Roles", width: 120, cell: ({ roles = [] }) => roles.join(", ") },
    { header: "Last seen", width: 100, isWideOnly: true, cell: (permission) => formatLastSeen(permission, now) },
    { header: "Requests/s", width: 90, isNumeric: true, isWideOnly: true, cell: ({ user = "" }) => formatRequestRate(user, traffic) },
  ];
  return html`<${Table} label="Permissions" columns=${columns} rows=${permissions} empty="No user has access." id=${(/** @type {pb.Right} */ { user }) => user ?? ""} />`;
}

function AuthDisabledNotice() {
  const state = useQuery("auth/user/list", {}, 10);
  const hasRoot = state.response?.users?.includes("root");
  const [explanation, command] = hasRoot
    ? ["Authentication is disabled, so clients do not need a password.", commands.enableAuth()]
    : ["Anyone who can connect to the cluster can read and write all keys. Authentication needs the user root.", commands.addRoot()];
  return html`<${Notice} severity="UNKNOWN" title="Everyone can access all keys" explanation=${explanation}>
    <section class="part">
      <header><h2>To restrict access</h2></header>
      <${DataState} state=${state}>${state.response && html`<${Command} text=${command} />`}<//>
    </section>
  <//>`;
}
