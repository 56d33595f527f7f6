// The times that can be restored, and the command to do it.

import { useState } from "preact/hooks";

import { clock, useAnswer } from "../asking.js";
import { Command, Mark, Notice, Part, Time, html } from "../kit.js";
import { Refused } from "../refused.js";
import { Table } from "../table.js";
import { age, exactly, moment, number, size } from "../words.js";

const EVERY = 30;

/**
 * A full backup, and the changes after it. Without `to`, only the moment of the full backup can be restored.
 * @typedef {object} Row
 * @property {string} id
 * @property {number} from
 * @property {number} [to]
 * @property {string | undefined} size
 * @property {string | undefined} changes
 * @property {string | undefined} tested
 * @property {boolean | undefined} unsigned
 * @property {boolean | undefined} damaged
 */

export function Page() {
  const state = useAnswer("insight/backups", { contents: true }, EVERY);
  const { reports = [], timelines = [], unlisted } = state.answer ?? {};
  const taking = reports.find((report) => report.taking) ?? reports[0];
  const rows = state.answer && timelines.flatMap(rowsOf);
  if (state.answer && !taking) {
    return html`<${Notice}
      is="UNKNOWN"
      title="No member takes backups"
      why="If you start all members with --backup-to, one of them writes every change to an archive."
    >
      <p><${Command} text="kvorum up --backup-to s3://bucket/folder" /></p>
    <//>`;
  }
  const newest = number(taking?.newest);
  const newestLine = timelines.find(({ begun }) => number(begun));
  const first = number(newestLine?.begun);
  const isCurrent = !newestLine?.broken && newestLine === timelines[0];
  const until = isCurrent ? "" : ` until ${moment(number(newestLine?.ended), clock.peek())}`;
  const note = newestLine && `you can restore any second ${isCurrent ? "since" : "from"} ${moment(first, clock.peek())}${until}`;
  const title = newest ? `Last backup ${age(Math.max(0, clock.value - newest) / 1000)} ago` : "Backups";
  return html`<h1 class="unseen">Backups</h1>
    <${Refused} state=${state}>
      <${Part} title=${title} note=${note}>
        ${newestLine && html`<${Restore} archive=${taking?.archive ?? ""} last=${number(newestLine.ended)} />`}
        ${unlisted ? html`<p><${Mark} is="WARNING" /> ${unlisted}</p>` : html`<${Backups} rows=${rows} />`}
      <//>
      ${taking?.damage && html`<p><${Mark} is="FAILING" /> The newest backup cannot be restored: ${taking.damage}</p>`}
      ${reports.flatMap(({ name, errors = [] }) => errors.map((error) => html`<p><${Mark} is="WARNING" /> ${name}: ${error}</p>`))}
    <//>`;
}

/** @param {pb.BackupTimeline} timeline @returns {Row[]} */
function rowsOf({ fulls = [], begun, ended, unsigned }) {
  return fulls.map(({ name = "", time, size, changes_size, tested, damaged }, index) => {
    const from = number(time);
    const next = fulls.slice(0, index).filter((full) => !full.damaged).pop();
    const to = damaged || from < number(begun) ? undefined : number(next?.time ?? ended);
    return { id: name, from, to, size, changes: changes_size, tested, unsigned, damaged };
  });
}

/** @param {{ rows?: Row[] }} props */
function Backups({ rows }) {
  /** @type {import("../table.js").Column<Row>[]} */
  const columns = [
    { head: "Full backup", width: 128, narrow: 106, cell: ({ from }) => html`<${Time} at=${from} />` },
    {
      head: "Restorable until",
      width: 128,
      narrow: 116,
      cell: ({ to, damaged }) => {
        if (damaged) return html`<${Mark} is="FAILING" /> damaged`;
        return to ? html`<${Time} at=${to} />` : html`<span class="quiet">not kept</span>`;
      },
    },
    { head: "Size", width: 90, narrow: 80, isFigure: true, cell: (row) => size(number(row.size)) },
    { head: "Changes", width: 90, isWide: true, isFigure: true, cell: (row) => (row.to ? size(number(row.changes)) : undefined) },
    {
      head: "Tested",
      width: 180,
      isWide: true,
      cell: ({ tested, unsigned, damaged }) => {
        if (damaged) return "failed";
        if (unsigned) return html`<${Mark} is="WARNING" /> not signed by a member`;
        if (tested) return html`<${Mark} is="SOUND" /> <${Time} at=${number(tested)} />, all keys verified`;
        return html`<span class="quiet">not yet</span>`;
      },
    },
  ];
  return html`<${Table}
    label="Backups"
    columns=${columns}
    rows=${rows}
    expect=${4}
    empty="There are no full backups yet."
    id=${(/** @type {Row} */ { id }) => id}
  />`;
}

/** @param {{ archive: string, last: number }} props */
function Restore({ archive, last }) {
  const [wanted, setWanted] = useState("");
  const at = wanted || new Date(last).toISOString().slice(0, 19).replace("T", " ");
  return html`<div class="tools">
    <label
      >Restore to${" "}
      <input
        type="text"
        style=${{ width: "186px" }}
        value=${at}
        title=${exactly(last)}
        onInput=${(/** @type {InputEvent} */ event) => setWanted(/** @type {HTMLInputElement} */ (event.target).value)}
    /></label>
    <${Command} text="kvorumutl restore ${archive} --at '${at.replaceAll("'", "")}' --data-dir new" />
  </div>`;
}
