// The holders and waiters of locks and other recipes. The member decides who is which.

import { clock } from "../queries.js";
import { Time, Wrappable, html } from "../components.js";
import { isLocalStore } from "../gateway.js";
import { buildUrl, buildUrlWithParams } from "../route.js";
import { Table } from "../table.js";
import { decodeKey, formatAge, formatCount, toNumber } from "../format.js";
import { UNKNOWN, formatLeaseId, formatProcess } from "./long_lists.js";

/** Maximum number of clients to name in a cell, unless its row is the only one. */
const MAX_NAMES_PER_CELL = 5;
const NOBODY = html`<span class="quiet">nobody</span>`;

/** When a lease expires. Only the leader knows that. @param {pb.HeldLease | pb.Waiter} lease */
export function formatExpiry({ kept_alive: isKeptAlive, left }) {
  if (isKeptAlive) return "kept alive";
  return left === undefined ? UNKNOWN : formatAge(toNumber(left));
}

/** @param {pb.HeldLock} lock */
function formatKind({ kind, capacity }) {
  const of = capacity ? ` of ${formatCount(capacity)}` : "";
  if (kind === "SEMAPHORE") return `semaphore${of}`;
  if (kind === "BARRIER") return `barrier${of}`;
  if (kind === "PARTITIONS") return `partitions, ${capacity ? formatCount(capacity) : "number unknown"}`;
  return kind === "READ_WRITE_LOCK" ? "read-write lock" : "";
}

/** Shorten runs of numbers: 0–2, 5 @param {number[]} numbers ascending */
function formatRuns(numbers) {
  const firsts = numbers.filter((number, index) => numbers[index - 1] !== number - 1);
  const lasts = numbers.filter((number, index) => numbers[index + 1] !== number + 1);
  return firsts.map((first, index) => (first === lasts[index] ? first : `${first}–${lasts[index]}`)).join(", ");
}

/** A client by its own name, its user, its address or its lease. @param {pb.Waiter} client */
function formatName({ name, writer, lease }) {
  return formatProcess(name) || writer?.user || writer?.address || `lease ${formatLeaseId(lease)}`;
}

/** @param {pb.Waiter} client */
function formatHolder(client) {
  const { mode, partitions } = client;
  return `${formatName(client)}${mode ? ` ${mode}s` : ""}${partitions ? ` has ${formatRuns(partitions)}` : ""}`;
}

/** A client, and how long ago it has asked. @param {pb.Waiter} client */
function formatWaiter(client) {
  const { mode, writer } = client;
  const age = writer?.time ? `, ${formatAge((clock.peek() - toNumber(writer.time)) / 1000)}` : "";
  return `${formatName(client)}${mode ? ` to ${mode}` : ""}${age}`;
}

/**
 * @typedef {object} ClientsProps
 * @property {pb.HeldLock} lock
 * @property {pb.Waiter[]} [clients]
 * @property {string | number} [total]
 * @property {(client: pb.Waiter) => string} format
 * @property {boolean} isAlone whether this is the table's only row
 */

/** @param {ClientsProps} props */
function Clients({ lock, clients = [], total, format, isAlone }) {
  const named = isAlone ? clients : clients.slice(0, MAX_NAMES_PER_CELL);
  const more = toNumber(total) - named.length;
  const text = `and ${formatCount(more)} more`;
  const url = buildUrlWithParams({ search: decodeKey(lock.name), from: undefined });
  return html`${named.map((client) => html`<div><${Wrappable} text=${format(client)} /></div>`)}
  ${more > 0 && html`<div>${isAlone ? text : html`<a href=${url}>${text}</a>`}</div>`}`;
}

/** @param {pb.HeldLock} lock @param {boolean} isAlone */
function formatHolders(lock, isAlone) {
  const { holders, unknown, blocker } = lock;
  if (!(holders || unknown || blocker)) return NOBODY;
  const formatUnknown = (/** @type {pb.Waiter} */ client) => `${formatName(client)} may hold or wait`;
  return html`<${Clients} lock=${lock} clients=${holders} total=${lock.all_holders} format=${formatHolder} isAlone=${isAlone} />
    <${Clients} lock=${lock} clients=${unknown} total=${lock.all_unknown} format=${formatUnknown} isAlone=${isAlone} />
    ${blocker && html`<div>the key <span class="key">${decodeKey(blocker)}</span>, which is below this name</div>`}`;
}

/** A cell with a line for each holder that is named. @param {boolean} isAlone @param {(holder: pb.Waiter) => import("../components.js").Children} format */
function forEachHolder(isAlone, format) {
  return (/** @type {pb.HeldLock} */ { holders }) => holders?.slice(0, isAlone ? undefined : MAX_NAMES_PER_CELL).map((holder) => html`<div>${format(holder)}</div>`);
}

/** @param {pb.Writer} [writer] */
function formatTime(writer) {
  return writer?.time ? html`<${Time} at=${toNumber(writer.time)} />` : UNKNOWN;
}

/** @param {pb.HeldLock} lock */
function getKeyUrl({ holders, waiting, unknown }) {
  return buildUrl("keys", { k: decodeKey((holders ?? waiting ?? unknown)?.[0]?.key) });
}

/** The clients of a local store have no address. @param {{ header: unknown }} column */
function isRelevant({ header }) {
  return !(isLocalStore && header === "From");
}

/** @param {{ locks?: pb.HeldLock[], empty: string }} props */
export function LockTable({ locks, empty }) {
  const isAlone = locks?.length === 1;
  /** @type {import("../table.js").Column<pb.HeldLock>[]} */
  const columns = [
    { header: "Lock", width: 140, cell: (lock) => html`<span class="key">${decodeKey(lock.name)}</span> <span class="quiet">${formatKind(lock)}</span>` },
    { header: "Held by", width: 150, cell: (lock) => formatHolders(lock, isAlone) },
    { header: "From", width: 70, isWideOnly: true, cell: forEachHolder(isAlone, ({ writer }) => writer?.address || UNKNOWN) },
    { header: "Since", width: 54, isWideOnly: true, cell: forEachHolder(isAlone, ({ since }) => formatTime(since)) },
    { header: "Expires in", width: 60, isWideOnly: true, cell: forEachHolder(isAlone, formatExpiry) },
    {
      header: "Waiting",
      width: 150,
      cell: (lock) => (lock.waiting ? html`<${Clients} lock=${lock} clients=${lock.waiting} total=${lock.all_waiting} format=${formatWaiter} isAlone=${isAlone} />` : NOBODY),
    },
  ];
  return html`<div class="lines">
    <${Table} label="Locks" columns=${columns.filter(isRelevant)} rows=${locks} placeholderRows=${2} empty=${empty} id=${(/** @type {pb.HeldLock} */ { name }) => name ?? ""} to=${getKeyUrl} />
  </div>`;
}

/** Keys without a description, in the order in which they were created. @param {{ lines?: pb.HeldLock[] }} props */
export function LineTable({ lines }) {
  const isAlone = lines?.length === 1;
  /** @type {import("../table.js").Column<pb.HeldLock>[]} */
  const columns = [
    { header: "Below", width: 140, cell: ({ name }) => html`<span class="key">${decodeKey(name)}/</span>` },
    { header: "Oldest", width: 150, cell: ({ unknown: [oldest = {}] = [] }) => formatName(oldest) },
    { header: "From", width: 70, isWideOnly: true, cell: ({ unknown: [oldest] = [] }) => oldest?.writer?.address || UNKNOWN },
    { header: "Created", width: 54, isWideOnly: true, cell: ({ unknown: [oldest] = [] }) => formatTime(oldest?.writer) },
    { header: "Expires in", width: 60, isWideOnly: true, cell: ({ unknown: [oldest = {}] = [] }) => formatExpiry(oldest) },
    {
      header: "Later ones",
      width: 150,
      cell: (line) => {
        const later = toNumber(line.all_unknown) - 1;
        if (!later) return html`<span class="quiet">none</span>`;
        return html`<${Clients} lock=${line} clients=${line.unknown?.slice(1)} total=${later} format=${formatWaiter} isAlone=${isAlone} />`;
      },
    },
  ];
  return html`<div class="lines">
    <${Table} label="Other keys" columns=${columns.filter(isRelevant)} rows=${lines} placeholderRows=${2} id=${(/** @type {pb.HeldLock} */ { name }) => name ?? ""} to=${getKeyUrl} />
  </div>`;
}
