// Who can read and write a prefix, and through which roles.

import { useQuery } from "../queries.js";
import { commands } from "../commands.js";
import { Command, Notice, Section, Time, html } from "../components.js";
import { DataState } from "../data_state.js";
import { buildUrlWithParams, navigate, route } from "../route.js";
import { SearchField } from "../search.js";
import { Table } from "../table.js";
import { decodeKey, encodeKey, formatRate, toNumber } from "../format.js";

/** Maximum number of users whose traffic is requested. */
const MAX_TRAFFIC_USERS = 100;
/** Maximum number of ranges to list in a row. */
const MAX_NAMES_PER_ROW = 3;
/** A user who was active within this many milliseconds is shown as active now. */
const ACTIVE_WINDOW_MS = 60_000;

export function Page() {
  const { prefix = "" } = route.value.params;
  const { response: status } = useQuery("auth/status", {}, 30);
  const state = useQuery("insight/rights", { prefix: encodeKey(prefix) }, 15);
  const { response } = state;
  if (status && !status.enabled) return html`<${AuthDisabledNotice} />`;
  const permissions = response && (response.rights ?? []);
  const traffic = useQuery("insight/traffic", { range: "3600", limit: String(MAX_TRAFFIC_USERS), average: true }, 30).response;
  /** @param {string} text */
  const search = (text) => navigate(buildUrlWithParams({ prefix: text }), { replace: true });
  return html`<div class="tools"><${SearchField} label="Key or prefix" text=${prefix} onText=${search} /></div>
    <${Section}
      title=${html`Who can access ${prefix ? html`<span class="key">${prefix}</span>` : "any key"}`}
      note=${permissions && `${permissions.length} of ${response.users ?? 0} users`}
    >
      <${DataState} state=${state}><${PermissionTable} permissions=${permissions} now=${state.at ?? 0} senders=${traffic && (traffic.users ?? [])} /><//>
    <//>`;
}

/** How much of the prefix a user can read, or write. @param {pb.Right["reads"]} extent @param {string[]} [below] */
function formatAccess(extent = "NOTHING", below = []) {
  if (extent === "ALL") return "all";
  if (extent === "NOTHING") return html`<span class="quiet">no</span>`;
  const named = below.slice(0, MAX_NAMES_PER_ROW).map(decodeKey).join(", ");
  return html`<span class="key">${named}</span>${below.length > MAX_NAMES_PER_ROW && ` and ${below.length - MAX_NAMES_PER_ROW} more`}`;
}

/** How much a user has sent in the last hour. @param {string} name @param {pb.Load[]} [senders] */
function formatRequestRate(name, senders) {
  const load = senders?.find(({ user }) => user === name);
  if (load) return formatRate(load.calls ?? 0);
  return senders && senders.length < MAX_TRAFFIC_USERS ? "0" : undefined;
}

/** When a user last sent a request. Members forget this when they restart. @param {pb.Right} right @param {number} now */
function formatLastSeen({ last_seen: time }, now) {
  if (time === undefined) return undefined;
  return now - toNumber(time) < ACTIVE_WINDOW_MS ? "now" : html`<${Time} at=${toNumber(time)} />`;
}

/** @param {{ permissions?: pb.Right[], now: number, senders?: pb.Load[] }} props */
function PermissionTable({ permissions, now, senders }) {
  /** @type {import("../table.js").Column<pb.Right>[]} */
  const columns = [
    { header: "User", width: 84, cell: ({ user }) => user },
    { header: "Reads", width: 142, cell: ({ reads, reads_below: below }) => formatAccess(reads, below) },
    { header: "Writes", width: 142, cell: ({ writes, writes_below: below }) => formatAccess(writes, below) },
    { header: "Roles", width: 120, cell: ({ roles = [] }) => roles.join(", ") },
    { header: "Last seen", width: 100, isWideOnly: true, cell: (permission) => formatLastSeen(permission, now) },
    { header: "Requests/s", width: 90, isNumeric: true, isWideOnly: true, cell: ({ user = "" }) => formatRequestRate(user, senders) },
  ];
  return html`<${Table} label="Permissions" columns=${columns} rows=${permissions} empty="No user has access." id=${(/** @type {pb.Right} */ { user }) => user ?? ""} />`;
}

function AuthDisabledNotice() {
  const hasRoot = useQuery("auth/user/list", {}, 10).response?.users?.includes("root");
  const [explanation, command] = hasRoot
    ? ["Authentication is disabled, so clients do not need a password.", commands.enableAuth()]
    : ["Anyone who can connect to the cluster can read and write all keys. Authentication needs the user root.", commands.addRoot()];
  return html`<${Notice} severity="UNKNOWN" title="Everyone can access all keys" explanation=${explanation}>
    <section class="part">
      <header><h2>To restrict access</h2></header>
      <${Command} text=${command} />
    </section>
  <//>`;
}
