// Who holds each lock, who is waiting for it, and which leases expire next.

import { clock, useQuery } from "../queries.js";
import { Section, Time, html } from "../components.js";
import { DataState } from "../data_state.js";
import { buildUrl } from "../route.js";
import { Table } from "../table.js";
import { decodeKey, formatAge, formatCount, toNumber } from "../format.js";

/** Maximum number of waiting clients to name in a row. */
const MAX_NAMES_PER_ROW = 3;

export function Page() {
  const state = useQuery("insight/held", {}, 5);
  const { response } = state;
  const locks = response && (response.locks ?? []);
  const waiting = (locks ?? []).reduce((sum, { waiting: waiters = [] }) => sum + waiters.length, 0);
  const leasesById = new Map((response?.leases ?? []).map((lease) => [lease.id, lease]));
  return html`<${DataState} state=${state}>
    <${Section} title="Locks" note=${locks && `${locks.length} held, ${waiting} waiting`}>
      <${LockTable} locks=${locks} leases=${leasesById} />
    <//>
    <${Section} title="Leases" note=${response && `${formatCount(response.all_leases ?? 0)}, by time left`}>
      <${LeaseTable} leases=${response && (response.leases ?? [])} />
    <//>
  <//>`;
}

/** When a lease expires, or "kept alive" while a client renews it. @param {pb.HeldLease} [lease] @param {string} [left] */
function formatExpiry(lease, left = lease?.left) {
  if (lease?.kept_alive) return "kept alive";
  return left === undefined ? undefined : formatAge(toNumber(left));
}

/** A client's own name, such as its host and process, or else its user. @param {pb.Waiter} [contender] */
function formatContender({ name, writer } = {}) {
  return name?.replace(/^(\S+) (\d+)$/, "$1 (pid\u00a0$2)") || writer?.user || undefined;
}

/** A client that is waiting for a lock, by name, address or lease, and for how long. @param {pb.Waiter} waiter */
function formatWaiter(waiter) {
  const { writer, lease } = waiter;
  const name = formatContender(waiter) || writer?.address || `lease ${formatLeaseId(lease)}`;
  return writer?.time ? `${name} ${formatAge((clock.peek() - toNumber(writer.time)) / 1000)}` : name;
}

/** @param {string | undefined} id */
function formatLeaseId(id) {
  return BigInt.asUintN(64, BigInt(id ?? 0)).toString(16);
}

/** @param {{ locks?: pb.HeldLock[], leases: Map<string | undefined, pb.HeldLease> }} props */
function LockTable({ locks, leases }) {
  /** @type {import("../table.js").Column<pb.HeldLock>[]} */
  const columns = [
    { header: "Lock", width: 120, cell: ({ name }) => html`<span class="key">${decodeKey(name)}</span>` },
    { header: "Held by", width: 110, cell: ({ holder }) => formatContender(holder) },
    { header: "From", width: 80, isWideOnly: true, cell: ({ holder }) => holder?.writer?.address },
    { header: "Since", width: 54, isWideOnly: true, cell: ({ holder }) => holder?.writer?.time && html`<${Time} at=${toNumber(holder.writer.time)} />` },
    { header: "Expires in", width: 78, cell: ({ holder }) => formatExpiry(leases.get(holder?.lease), holder?.left) },
    {
      header: "Waiting",
      width: 150,
      cell: ({ waiting = [] }) =>
        waiting.length
          ? `${waiting.slice(0, MAX_NAMES_PER_ROW).map(formatWaiter).join(", ")}${waiting.length > MAX_NAMES_PER_ROW ? ` and ${waiting.length - MAX_NAMES_PER_ROW} more` : ""}`
          : html`<span class="quiet">nobody</span>`,
    },
  ];
  return html`<${Table}
    label="Locks"
    columns=${columns}
    rows=${locks}
    placeholderRows=${2}
    empty="No locks are held."
    id=${(/** @type {pb.HeldLock} */ { name }) => name ?? ""}
    to=${(/** @type {pb.HeldLock} */ { holder }) => buildUrl("keys", { k: decodeKey(holder?.key) })}
  />`;
}

/** @param {{ leases?: pb.HeldLease[] }} props */
function LeaseTable({ leases }) {
  const hasUsers = leases?.some(({ user }) => user);
  /** @type {import("../table.js").Column<pb.HeldLease>[]} */
  const columns = [
    { header: "Lease", width: 200, cell: ({ id }) => html`<span class="key">${formatLeaseId(id)}</span>` },
    ...(hasUsers ? [{ header: "User", width: 100, cell: (/** @type {pb.HeldLease} */ { user }) => user }] : []),
    { header: "Keys", width: 70, isNumeric: true, cell: ({ keys }) => formatCount(keys ?? 0) },
    { header: "First key", width: 190, isWideOnly: true, cell: ({ first_key: key }) => key && html`<span class="key">${decodeKey(key)}</span>` },
    { header: "TTL", width: 90, isNumeric: true, cell: ({ granted }) => formatAge(toNumber(granted)) },
    { header: "Expires in", width: 90, isNumeric: true, cell: (lease) => formatExpiry(lease) },
  ];
  return html`<${Table}
    label="Leases"
    columns=${columns}
    rows=${leases}
    empty="There are no leases."
    id=${(/** @type {pb.HeldLease} */ { id }) => id ?? ""}
    to=${(/** @type {pb.HeldLease} */ { first_key: key }) => (key ? buildUrl("keys", { k: decodeKey(key) }) : undefined)}
  />`;
}
