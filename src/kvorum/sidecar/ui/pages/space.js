// What fills the database, what grows, and how to free space.

import { useAnswer } from "../asking.js";
import { useDiagnosis } from "../findings.js";
import { Bars, Choices, Command, Part, Prefix, html } from "../kit.js";
import { Refused } from "../refused.js";
import { address, changed, route } from "../route.js";
import { Table } from "../table.js";
import { age, count, growth, number, share, size, text } from "../words.js";

const EVERY = 30;
const ROWS = "50";

/**
 * @typedef {object} Filling
 * @property {string} name
 * @property {string} kind a CSS class, for its color
 * @property {number} [bytes] undefined while the keys are counted for the first time
 * @property {string} [how]
 * @property {string} [command]
 */

export function Page() {
  const bySize = route.value.params["sort"] !== "growth";
  const state = useAnswer("insight/space", { limit: ROWS, by_growth: !bySize }, EVERY);
  const { answer } = state;
  return html`<${Refused} state=${state}><${Filled} answer=${answer} /><${Prefixes} answer=${answer} bySize=${bySize} /><//>`;
}

/** @param {{ answer?: pb.SpaceResponse }} props */
function Filled({ answer = {} }) {
  const verdict = useDiagnosis().answer?.facts?.find(({ question }) => question === "SPACE");
  const { live, history, free, quota, growth: more, full_in: left } = answer;
  const [alive, past, unused, all] = [live, history, free, quota].map(number);
  const used = (alive ?? 0) + (past ?? 0) + (unused ?? 0);
  const retention = answer.retentions?.[0];
  /** @param {number} [bytes] */
  const counted = (bytes = 0) => (answer.counted === undefined ? undefined : bytes);
  /** @type {Filling[]} */
  const parts = [
    { name: "Live keys", kind: "live", bytes: counted(alive), how: "Delete keys" },
    {
      name: "History",
      kind: "history",
      bytes: counted(past),
      how: retention && `Keep ${age(number(retention.seconds))} (−${size(number(retention.freed))})`,
      command: retention && `kvorumctl compaction ${retention.revision}`,
    },
    { name: "Free pages", kind: "free", bytes: unused ?? 0, how: "Defragment", command: "kvorumctl defrag --cluster" },
    { name: "Available", kind: "left", bytes: counted(Math.max(0, (all ?? 0) - used)) },
  ];
  /** @type {import("../table.js").Column<Filling>[]} */
  const columns = [
    { head: "Part", width: 110, narrow: 110, cell: ({ name, kind }) => html`<span class="swatch ${kind}"></span>${name}` },
    { head: "Size", width: 80, narrow: 80, isFigure: true, cell: ({ bytes }) => (bytes === undefined ? undefined : size(bytes)) },
    { head: "How to free it", width: 220, narrow: 168, cell: ({ how }) => how ?? "" },
    { head: html`<span class="unseen">Command</span>`, width: 502, isWide: true, cell: ({ command }) => (command ? html`<${Command} text=${command} />` : "") },
  ];
  const title = verdict?.answer ?? (left === undefined ? "Space" : `Full in ${age(left)}`);
  const note = quota && `${answer.counted ? `${size(used)} of ` : ""}${size(number(quota)).replace(".0", "")}${more === undefined ? "" : `, ${growth(more)} per day`}`;
  return html`<${Part} title=${title} note=${note}>
    <div class="filling" aria-hidden="true">
      ${parts.map(({ kind, bytes = 0 }) => html`<span class=${kind} style=${{ width: `${(100 * bytes) / Math.max(1, all ?? 0, used)}%` }}></span>`)}
    </div>
    <${Table} label="What fills the database" columns=${columns} rows=${quota ? parts : undefined} expect=${4} id=${(/** @type {Filling} */ { name }) => name} />
  <//>`;
}

/** @param {{ answer?: pb.SpaceResponse, bySize: boolean }} props */
function Prefixes({ answer, bySize }) {
  /** @param {pb.PrefixSize} prefix */
  const whole = ({ live, history }) => number(live) + number(history);
  /** @type {import("../table.js").Column<pb.PrefixSize>[]} */
  const columns = [
    { head: "Prefix", width: 420, narrow: 150, cell: ({ prefix }) => html`<${Prefix} of=${prefix} />` },
    { head: "Keys", width: 110, isFigure: true, isWide: true, cell: ({ keys }) => count(number(keys)) },
    { head: "Size", width: 110, narrow: 70, isFigure: true, cell: (row) => size(whole(row)) },
    { head: "History", width: 110, narrow: 58, isFigure: true, cell: (row) => share(number(row.history), whole(row)) },
    {
      head: "Per day",
      width: 162,
      narrow: 80,
      isFigure: true,
      cell: ({ growth: more }) => (more === undefined ? undefined : growth(more)),
      before: ({ growth_history: hours }) => hours && html`<${Bars} values=${hours} />`,
      room: 62,
    },
  ];
  const sorts = html`<${Choices}
    label="Sort by"
    chosen=${bySize ? "size" : "growth"}
    choices=${[
      { name: "size", text: "Size", to: changed({ sort: "" }) },
      { name: "growth", text: "Growth", to: changed({ sort: "growth" }) },
    ]}
  />`;
  return html`<${Part} title="By prefix" more=${sorts}>
    <${Table}
      label="By prefix"
      columns=${columns}
      rows=${answer && (answer.prefixes ?? [])}
      expect=${8}
      empty=${answer?.counted ? "There are no keys yet." : "Counting the keys. This can take a few minutes."}
      id=${(/** @type {pb.PrefixSize} */ { prefix }) => prefix ?? ""}
      to=${(/** @type {pb.PrefixSize} */ { prefix }) => address("keys", { below: text(prefix) })}
    />
  <//>`;
}
