// How much work waits in each queue of Celery and of the recipe Queue, and what their workers hold.

import { useQuery } from "../queries.js";
import { commands } from "../commands.js";
import { Command, html } from "../components.js";
import { DataState, Unknown } from "../data_state.js";
import { Table } from "../table.js";
import { decodeKey, formatAge, formatCount } from "../format.js";
import { CountNotes, ListSearch, LongList, UNKNOWN, formatLeaseId, formatProcess, getSelection } from "./long_lists.js";

/** Maximum number of queues to name in a worker's row. */
const MAX_QUEUES_PER_ROW = 5;

export function Page() {
  const selection = getSelection(["queues", "workers"]);
  const state = useQuery("insight/queues", selection.request, 5);
  const { response } = state;
  const queues = response && (response.queues ?? []);
  const workers = response && (response.workers ?? []);
  const note = response && `${formatCount(response.all_queues ?? 0)}, with ${formatCount(response.all_waiting ?? 0)} waiting`;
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
        note=${response && formatCount(response.all_workers ?? 0)}
        selection=${selection}
        rows=${workers}
        total=${response?.all_workers}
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
  if (!queues?.some(({ kind }) => kind === "CELERY")) return null;
  return html`<p class="refused">Celery's taken tasks are running or prefetched, and its failed ones are those of the last day.</p>`;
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

/** The kind has no column, so that all figures fit on a phone. @param {pb.Queue} queue */
function formatQueue(queue) {
  return html`<span class="key">${decodeKey(queue.name)}</span> <span class="quiet">${formatKind(queue)}</span>`;
}

/** @param {{ queues?: pb.Queue[] }} props */
function QueueTable({ queues }) {
  /** @type {import("../table.js").Column<pb.Queue>[]} */
  const columns = [
    { header: "Queue", width: 200, cell: formatQueue },
    { header: "Waiting", width: 70, isNumeric: true, cell: ({ waiting }) => formatFigure(waiting) },
    { header: "Oldest", width: 70, isNumeric: true, cell: formatOldest },
    { header: "Taken", width: 70, isNumeric: true, cell: ({ taken }) => formatFigure(taken) },
    { header: "Delayed", width: 70, isNumeric: true, cell: ({ delayed }) => formatFigure(delayed) },
    { header: "Failed", width: 70, isNumeric: true, cell: ({ failed }) => formatFigure(failed) },
  ];
  return html`<${Table}
    label="Queues"
    columns=${columns}
    rows=${queues}
    empty="No queues were found."
    id=${(/** @type {pb.Queue} */ { kind, prefix, name }) => `${kind} ${prefix} ${name}`}
    mergedCell=${(/** @type {pb.Queue} */ { problem }) => problem && `It cannot be counted: ${problem}.`}
  />`;
}

/** @param {pb.Worker} worker */
function formatWorker({ name, lease, gone }) {
  if (gone) return html`<span class="long">lease ${formatLeaseId(lease)}</span> <span class="quiet">has ended; its tasks wait for another worker</span>`;
  return formatProcess(name) || html`<span class="long">lease ${formatLeaseId(lease)}</span> <span class="quiet">name unknown</span>`;
}

/** @param {pb.Worker} worker */
function formatHoldings({ holds = [] }) {
  if (!holds.length) return html`<span class="quiet">nothing</span>`;
  const named = holds.slice(0, MAX_QUEUES_PER_ROW).map(({ queue, taken = "0", delayed }, index) => {
    const counts = `${formatCount(taken)}${delayed ? ` and ${formatCount(delayed)} delayed` : ""}`;
    return html`${index > 0 && ", "}${counts} of <span class="key">${decodeKey(queue)}</span>`;
  });
  return [named, holds.length > MAX_QUEUES_PER_ROW && `, and tasks of ${formatCount(holds.length - MAX_QUEUES_PER_ROW)} more`];
}

/** @param {{ workers?: pb.Worker[] }} props */
function WorkerTable({ workers }) {
  /** @type {import("../table.js").Column<pb.Worker>[]} */
  const columns = [
    { header: "Worker", width: 200, cell: formatWorker },
    { header: "Holds", width: 210, cell: formatHoldings },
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
