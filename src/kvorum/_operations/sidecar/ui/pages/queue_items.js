// The tasks or jobs of one queue. The address names the queue with `kind`, `prefix` and `queue`, and the page with `start`.
// `item` selects a row, and `arguments` asks for its arguments.

import { useQuery } from "../queries.js";
import { commands } from "../commands.js";
import { Command, Section, html } from "../components.js";
import { DataState, StaleCopyNotice } from "../data_state.js";
import { buildUrl, buildUrlWithParams, route } from "../route.js";
import { Table } from "../table.js";
import { decodeKey, encodeBase64, encodeKey, formatAge, formatCount } from "../format.js";
import { UNKNOWN } from "./long_lists.js";

/** @typedef {import("../commands.js").QueueName} QueueName */

/** @param {pb.Queue} queue */
export function buildQueueUrl({ kind, prefix, name }) {
  return buildUrl("queues", { kind: kind === "CELERY" ? "celery" : "queue", prefix: decodeKey(prefix), queue: decodeKey(name) });
}

export function QueueItems() {
  const { kind, prefix = "", queue: name = "", start, item: selected, arguments: withArguments } = route.value.params;
  const isCelery = kind === "celery";
  /** @type {pb.QueueItemsRequest} */
  const request = { kind: isCelery ? "CELERY" : "QUEUE", prefix: encodeKey(prefix), name: encodeKey(name), start: start ?? "" };
  const state = useQuery("insight/queue-items", { ...request, arguments: Boolean(selected && withArguments) }, 5);
  const items = state.response && (state.response.items ?? []);
  const item = items?.find(({ id }) => id === selected);
  // A Queue is read by its prefix, so a link must not be able to give it another name.
  const queue = { prefix, name: isCelery ? name : prefix.replace(/\/$/, "") };
  const noun = isCelery ? "task" : "job";
  return html`<${StaleCopyNotice} />
    <${Section}
      title=${isCelery ? "Tasks" : "Jobs"}
      note=${html`in <span class="key">${decodeKey(encodeKey(queue.name))}</span>`}
      more=${html`<a href=${buildUrl("queues")}>All queues</a>`}
    >
      <${DataState} state=${state}>
        ${selected && items && !item && html`<p class="refused">The selected ${noun} is no longer on this page.</p>`}
        ${item && html`<${ItemDetails} queue=${queue} item=${item} noun=${noun} />`}
        <${ItemTable} items=${items} isCelery=${isCelery} selected=${selected} />
        <${PageLinks} start=${start} next=${state.response?.next} />
      <//>
    <//>
    <p class="part"><${Command} text=${commands.listQueueItems(queue)} /></p>`;
}

/** Escape what is invisible in a user's text. @param {string} [text] */
function reveal(text = "") {
  return decodeKey(encodeBase64(new TextEncoder().encode(text)));
}

/** @param {{ items?: pb.QueueItem[], isCelery: boolean, selected?: string }} props */
function ItemTable({ items, isCelery, selected }) {
  /** @type {import("../table.js").Column<pb.QueueItem>[]} */
  const columns = [
    { header: "ID", width: 240, cell: ({ id }) => html`<span class="key">${reveal(id)}</span>` },
    { header: "Name", width: 200, cell: ({ name }) => html`<span class="key">${reveal(name)}</span>` },
    { header: "State", width: 80, cell: ({ state }) => state },
    { header: "Age", width: 60, isNumeric: true, cell: ({ age }) => (age === undefined ? UNKNOWN : formatAge(age)) },
    { header: "Attempts", width: 60, isNumeric: true, cell: ({ attempts }) => attempts && formatCount(attempts) },
  ];
  return html`<${Table}
    label=${isCelery ? "Tasks" : "Jobs"}
    columns=${columns.filter(({ header }) => isCelery || header !== "Name")}
    rows=${items}
    isSelectable
    id=${(/** @type {pb.QueueItem} */ item) => `${item.id} ${items?.filter(({ id }) => id === item.id).indexOf(item)}`}
    to=${(/** @type {pb.QueueItem} */ { id }) => buildUrlWithParams({ item: id, arguments: undefined })}
    isSelected=${(/** @type {pb.QueueItem} */ { id }) => id === selected}
  />`;
}

/** @param {{ start?: string, next?: string }} props */
function PageLinks({ start, next }) {
  /** @param {string} [cursor] */
  const buildPageUrl = (cursor) => buildUrlWithParams({ start: cursor, item: undefined, arguments: undefined });
  if (!start && !next) return null;
  return html`<p class="refused">
    ${start && html`<a href=${buildPageUrl()}>First page</a>`}${start && next && " · "}${next && html`<a href=${buildPageUrl(next)}>Next page</a>`}
  </p>`;
}

/** @param {{ queue: QueueName, item: pb.QueueItem, noun: string }} props */
function ItemDetails({ queue, item: { id = "", state, arguments: text }, noun }) {
  const label = noun === "task" ? "arguments" : "contents";
  const isHeld = ["prefetched", "running", "taken"].includes(state ?? "");
  const toggleUrl = buildUrlWithParams({ arguments: text === undefined ? "1" : undefined });
  return html`<dl class="queue-item" aria-label=${`Selected ${noun}`} key=${id} ref=${scrollTo}>
    <dt>ID</dt>
    <dd class="key">${reveal(id)}</dd>
    <dt>${noun === "task" ? "Arguments" : "Contents"}</dt>
    <dd><span class="key">${reveal(text)}</span> <a href=${toggleUrl}>${text === undefined ? "Show" : "Hide"} ${label}</a></dd>
    ${state === "set aside" && html`<dt>Retry</dt><dd><${Command} text=${commands.retryQueueItem(queue, id)} /></dd>`}
    <dt>Delete</dt>
    <dd>${isHeld ? `Not while a worker has this ${noun}.` : html`<${Command} text=${commands.deleteQueueItem(queue, id)} />`}</dd>
  </dl>`;
}

/** The selected row may be far below its details. @param {HTMLElement | null} element */
function scrollTo(element) {
  element?.scrollIntoView({ block: "center" });
}
