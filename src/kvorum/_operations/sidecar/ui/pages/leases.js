// Who holds each lock, who is waiting for it, and which leases expire next.

import { useQuery } from "../queries.js";
import { html } from "../components.js";
import { DataState } from "../data_state.js";
import { buildUrl } from "../route.js";
import { Table } from "../table.js";
import { decodeKey, formatAge, formatCount, toNumber } from "../format.js";
import { LineTable, LockTable, formatExpiry } from "./lock_tables.js";
import { CountNotes, ListSearch, LongList, formatLeaseId, getSelection } from "./long_lists.js";

export function Page() {
  const selection = getSelection(["locks", "lines", "leases"]);
  const state = useQuery("insight/held", selection.request, 5);
  const { response } = state;
  const locks = response && (response.locks ?? []);
  const leases = response && (response.leases ?? []);
  const note = response && `${formatCount(response.all_held ?? 0)} held, ${formatCount(response.all_waiting ?? 0)} waiting`;
  return html`<${ListSearch} label="Search locks and leases" selection=${selection} />
    <${DataState} state=${state}>
      <${CountNotes} state=${state} />
      <${LongList} name="locks" title="Locks" note=${note} selection=${selection} rows=${locks} total=${response?.all_locks}>
        <${LockTable} locks=${locks} empty=${selection.search ? "No locks were found." : "Kvorum's client holds no locks."} />
      <//>
      ${(response?.all_lines || selection.only === "lines") &&
      html`<${LongList} name="lines" title="Other keys that are named after their leases" selection=${selection} rows=${response?.lines} total=${response?.all_lines}>
        <p class="refused">They do not say what they are for. If they belong to db.lead, or to a lock or an election of etcd's clients, the oldest holds it.</p>
        <${LineTable} lines=${response && (response.lines ?? [])} />
      <//>`}
      <${LongList}
        name="leases"
        title="Leases"
        note=${response && `${formatCount(response.all_leases ?? 0)}, by time left`}
        selection=${selection}
        rows=${leases}
        total=${response?.all_leases}
      >
        <${LeaseTable} leases=${leases} empty=${selection.search ? "No leases were found." : "There are no leases."} />
      <//>
    <//>`;
}

/** @param {{ leases?: pb.HeldLease[], empty: string }} props */
function LeaseTable({ leases, empty }) {
  const hasUsers = leases?.some(({ user }) => user);
  /** @type {import("../table.js").Column<pb.HeldLease>[]} */
  const columns = [
    { header: "Lease", width: 200, cell: ({ id }) => html`<span class="key">${formatLeaseId(id)}</span>` },
    ...(hasUsers ? [{ header: "User", width: 100, cell: (/** @type {pb.HeldLease} */ { user }) => user }] : []),
    { header: "Keys", width: 70, isNumeric: true, cell: ({ keys }) => formatCount(keys ?? 0) },
    { header: "First key", width: 190, isWideOnly: true, cell: ({ first_key: key }) => key && html`<span class="key">${decodeKey(key)}</span>` },
    { header: "TTL", width: 90, isNumeric: true, cell: ({ granted }) => formatAge(toNumber(granted)) },
    { header: "Expires in", width: 90, isNumeric: true, cell: formatExpiry },
  ];
  return html`<${Table}
    label="Leases"
    columns=${columns}
    rows=${leases}
    empty=${empty}
    id=${(/** @type {pb.HeldLease} */ { id }) => id ?? ""}
    to=${(/** @type {pb.HeldLease} */ { first_key: key }) => (key ? buildUrl("keys", { k: decodeKey(key) }) : undefined)}
  />`;
}
