// How much work waits in each queue of Celery and of the recipe Queue, and what their workers hold.

import { useQuery } from "../queries.js";
import { commands } from "../commands.js";
import { Command, html } from "../components.js";
import { DataState, Unknown } from "../data_state.js";
import { route } from "../route.js";
import { Table } from "../table.js";
import { decodeKey, formatAge, formatCount, toNumber } from "../format.js";
import { CountNotes, ListSearch, LongList, UNKNOWN, formatLeaseId, formatProcess, getSelection } from "./long_lists.js";
import { QueueItems, buildQueueUrl } from "./queue_items.js";

/** Maximum number of queues to name in a worker's row. */
const MAX_QUEUES_PER_ROW = 5;

export function Page() {
  return route.value.params["kind"] ? html`<${QueueItems} />` : html`<${QueueLists} />`;
}

function QueueLists() {
  const selection = getSelection(["queues", "workers"]);
  const state = useQuery("insight/queues", selection.request, 5);
  const { response } = state;
  const queues = response && (response.queues ?? []);
  const workers = response && (response.workers ?? []);
  const note = response && `${formatCount(response.all_queues ?? 0)}, with ${formatCount(response.all_waiting ?? 0)} waiting`;
  const [alive, gone] = [toNumber(response?.all_workers), toNumber(response?.gone_workers)];
  return html`<${ListSearch} label="Search queues and workers" selection=${selection} />
    <${DataState} state=${state}>
      <${CountNotes} state=${state} />
      ${response?.searching && html`<${Unknown}>Some queues may be missing, because the member is still searching its keys.<//>`}
      ${response?.too_many && html`<${Unknown}>Some queues are missing, because there are too many to count.<//>`}
      <${LongList} name="queues" title="Queues" note=${note} selection=${selection} rows=${queues} total=${response?.all_queues}>
        <${QueueTable} queues=${queues} />
        <${Explanation} queues=${queues} />
      <//>
      <${LongList}
        name="workers"
        title="Workers"
        note=${response && `${formatCount(alive)}${gone ? `, and ${formatCount(gone)} dead` : ""}`}
        selection=${selection}
        rows=${workers}
        total=${String(alive + gone)}
      >
        <${WorkerTable} workers=${workers} />
      <//>
      <p class="part"><${Command} text=${commands.listQueues()} /></p>
    <//>`;
}

/** @param {{ queues?: pb.Queue[] }} props */
function Explanation({ queues }) {
  if (queues?.length === 0) {
    return html`<p class="refused">A queue of Celery or of the recipe Queue is listed once a process with this release of Kvorum has used it.</p>`;
  }
  const notes = [
    queues && "Select a queue to list its tasks or jobs.",
    queues?.some(({ kind }) => kind === "CELERY") && "Celery's failed tasks are those of the last day.",
    queues?.some(({ kind, workers, problem }) => kind !== "CELERY" && !workers && !problem) &&
      "A worker that polls a Queue is only seen while it has a job.",
  ].filter(Boolean);
  return notes.length > 0 && html`<p class="refused">${notes.join(" ")}</p>`;
}

/** Several Celery applications can share a store, each with its own prefix. @param {pb.Queue | pb.Worker} row */
function formatKind({ kind, prefix }) {
  if (kind !== "CELERY") return "Queue";
  return decodeKey(prefix) === "celery/" ? "Celery" : html`Celery in <span class="key">${decodeKey(prefix)}</span>`;
}

/** @param {string | undefined} count */
function formatFigure(count) {
  return count === undefined ? UNKNOWN : formatCount(count);
}

/** @param {pb.Queue} queue */
function formatOldest({ oldest_age: age, waiting }) {
  if (age === undefined) return UNKNOWN;
  return waiting === "0" ? html`<span class="quiet">none</span>` : formatAge(age);
}

/** @param {pb.Queue} queue */
function formatPrefetched({ kind, taken, running }) {
  if (kind !== "CELERY") return undefined;
  return running === undefined ? UNKNOWN : formatCount(toNumber(taken) - toNumber(running));
}

/** @param {pb.Queue} queue */
function formatWorkerCount({ workers, last_worker_age: age }) {
  if (workers === "0") return "none";
  return workers === undefined && age !== undefined ? `seen ${formatAge(age)} ago` : formatFigure(workers);
}

/** The kind has no column, so that more figures fit on a phone. @param {pb.Queue} queue */
function formatQueue(queue) {
  return html`<span class="key">${decodeKey(queue.name)}</span> <span class="quiet">${formatKind(queue)}</span>`;
}

/** @param {{ queues?: pb.Queue[] }} props */
function QueueTable({ queues }) {
  /** @type {import("../table.js").Column<pb.Queue>[]} */
  const columns = [
    { header: "Queue", width: 200, cell: formatQueue },
    { header: "Waiting", width: 70, isNumeric: true, cell: ({ waiting }) => formatFigure(waiting) },
    { header: "Oldest", width: 70, isNumeric: true, isWideOnly: true, cell: formatOldest },
    { header: "Workers", width: 70, isNumeric: true, cell: formatWorkerCount, mark: ({ workers, waiting }) => (workers === "0" && waiting !== "0" ? "NOTE" : undefined) },
    { header: "Running", width: 70, isNumeric: true, cell: ({ running }) => formatFigure(running) },
    { header: "Prefetched", width: 70, isNumeric: true, isWideOnly: true, cell: formatPrefetched },
    { header: "Delayed", width: 70, isNumeric: true, isWideOnly: true, cell: ({ delayed }) => formatFigure(delayed) },
    // The jobs that have failed are those that are set aside.
    { header: "Failed", width: 70, isNumeric: true, isWideOnly: true, cell: ({ kind, failed }) => (kind === "CELERY" ? formatFigure(failed) : undefined) },
    { header: "Set aside", width: 70, isNumeric: true, cell: ({ set_aside: count }) => formatFigure(count), mark: ({ set_aside: count }) => (toNumber(count) ? "WARNING" : undefined) },
  ];
  return html`<${Table}
    label="Queues"
    columns=${columns}
    rows=${queues}
    empty="No queues were found."
    id=${(/** @type {pb.Queue} */ { kind, prefix, name }) => `${kind} ${prefix} ${name}`}
    to=${(/** @type {pb.Queue} */ queue) => (queue.problem ? undefined : buildQueueUrl(queue))}
    mergedCell=${(/** @type {pb.Queue} */ { problem }) => problem && `It cannot be counted: ${problem}.`}
  />`;
}

/** @param {pb.Worker} worker */
function formatWorker({ name, lease, gone }) {
  const label = formatProcess(name) || `lease ${formatLeaseId(lease)}`;
  const note = gone ? "has died; its tasks count as waiting" : !name && "name unknown";
  return html`<span class="long">${label}</span> ${note && html`<span class="quiet">${note}</span>`}`;
}

/** @param {pb.Holding} holding */
function formatHolding({ taken, running, delayed }) {
  const others = toNumber(taken) - toNumber(running);
  const counts = { running: toNumber(running), [running === undefined ? "taken" : "prefetched"]: others, delayed: toNumber(delayed) };
  const parts = Object.entries(counts).flatMap(([state, count]) => (count ? `${formatCount(count)} ${state}` : []));
  return parts.join(", ") || "idle";
}

/** @param {pb.Worker} worker */
function formatHoldings({ holds = [], gone, queues_unknown: isUnknown }) {
  const busyFirst = [...holds].sort((one, other) => toNumber(other.taken) - toNumber(one.taken));
  const named = busyFirst
    .slice(0, MAX_QUEUES_PER_ROW)
    .map((holding) => html`<div><span class="key">${decodeKey(holding.queue)}</span>${!gone && `: ${formatHolding(holding)}`}</div>`);
  const more = holds.length > MAX_QUEUES_PER_ROW && html`<div>and ${formatCount(holds.length - MAX_QUEUES_PER_ROW)} more</div>`;
  if (!holds.length) return isUnknown || gone ? UNKNOWN : html`<span class="quiet">none</span>`;
  return [named, more, isUnknown && html`<div class="quiet">others unknown</div>`];
}

/** @param {{ workers?: pb.Worker[] }} props */
function WorkerTable({ workers }) {
  /** @type {import("../table.js").Column<pb.Worker>[]} */
  const columns = [
    { header: "Worker", width: 200, cell: formatWorker },
    { header: "Queues", width: 210, cell: formatHoldings },
    { header: "Kind", width: 70, isWideOnly: true, cell: formatKind },
    { header: "Runs at once", width: 70, isNumeric: true, cell: ({ slots }) => formatFigure(slots) },
  ];
  return html`<${Table}
    label="Workers"
    columns=${columns}
    rows=${workers}
    placeholderRows=${2}
    empty="No workers were found."
    id=${(/** @type {pb.Worker} */ { prefix, lease, gone }) => `${prefix} ${lease} ${gone}`}
  />`;
}
