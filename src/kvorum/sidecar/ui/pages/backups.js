// The times that can be restored, and the command to do it.

import { useState } from "preact/hooks";

import { clock, useQuery } from "../queries.js";
import { Command, Notice, Section, SeverityIcon, Time, html } from "../components.js";
import { DataState } from "../data_state.js";
import { serverInfo } from "../gateway.js";
import { Table } from "../table.js";
import { formatAge, formatShortTime, formatSize, formatTimestamp, toNumber } from "../format.js";

const POLL_INTERVAL_SECONDS = 30;

/**
 * A full backup, and the changes after it. Without `to`, only the moment of the full backup can be restored.
 * @typedef {object} Row
 * @property {string} id
 * @property {number} from
 * @property {number} [to]
 * @property {string | undefined} size
 * @property {string | undefined} changes
 * @property {string | undefined} tested
 * @property {boolean | undefined} damaged
 */

export function Page() {
  const state = useQuery("insight/backups", { contents: true }, POLL_INTERVAL_SECONDS);
  const { reports = [], timelines = [], unlisted } = state.response ?? {};
  const activeReport = reports.find((report) => report.taking) ?? reports[0];
  const rows = state.response && timelines.flatMap(buildRows);
  if (state.response && !activeReport) return html`<${Advice} />`;
  const newest = toNumber(activeReport?.newest);
  const newestTimeline = timelines.find(({ begun }) => toNumber(begun));
  const first = toNumber(newestTimeline?.begun);
  const isCurrent = !newestTimeline?.broken && newestTimeline === timelines[0];
  const until = isCurrent ? "" : ` until ${formatShortTime(toNumber(newestTimeline?.ended), clock.peek())}`;
  const note = newestTimeline && `you can restore any second ${isCurrent ? "since" : "from"} ${formatShortTime(first, clock.peek())}${until}`;
  const title = newest ? `Last backup ${formatAge(Math.max(0, clock.value - newest) / 1000)} ago` : "Backups";
  return html`<h1 class="unseen">Backups</h1>
    <${DataState} state=${state}>
      <${Section} title=${title} note=${note}>
        ${newestTimeline && html`<${RestoreForm} archive=${activeReport?.archive ?? ""} last=${toNumber(newestTimeline.ended)} />`}
        ${unlisted ? html`<p><${SeverityIcon} severity="WARNING" /> ${unlisted}</p>` : html`<${BackupTable} rows=${rows} />`}
      <//>
      ${activeReport?.damage && html`<p><${SeverityIcon} severity="FAILING" /> The newest backup cannot be restored: ${activeReport.damage}</p>`}
      ${reports.flatMap(({ name, errors = [] }) => errors.map((error) => html`<p><${SeverityIcon} severity="WARNING" /> ${name}: ${error}</p>`))}
    <//>`;
}

/** How to get backups, which depends on what runs the member. */
function Advice() {
  const { manager } = serverInfo;
  const archive = "s3://bucket/prefix";
  const [explanation, ...commands] = {
    local: [
      "Take snapshots regularly, for example with cron. To restore one, stop the store, and turn the snapshot into a new directory.",
      "kvorumctl snapshot save backup.db",
      "kvorumutl restore-local backup.db --data-dir new",
    ],
    join: [
      "If all instances pass these arguments to embed.join, one of them writes every change to an archive. With kvorum up --instances, they are --backup-to and --restore-from.",
      `backup_to="${archive}", restore_from="${archive}"`,
    ],
    up: ["If you start all members with --backup-to, one of them writes every change to an archive.", `kvorum up --backup-to ${archive}`],
    "": ["If you add this flag to all members, one of them writes every change to an archive.", `--backup-to ${archive}`],
  }[manager];
  const title = manager === "local" ? "This store takes no backups by itself" : "No member takes backups";
  return html`<${Notice} severity="UNKNOWN" title=${title} explanation=${explanation}>
    ${commands.map((text) => html`<p><${Command} text=${text} /></p>`)}
  <//>`;
}

/** @param {pb.BackupTimeline} timeline @returns {Row[]} */
function buildRows({ fulls = [], begun, ended }) {
  return fulls.map(({ name = "", time, size, changes_size, tested, damaged }, index) => {
    const from = toNumber(time);
    const next = fulls.slice(0, index).filter((full) => !full.damaged).pop();
    const to = damaged || from < toNumber(begun) ? undefined : toNumber(next?.time ?? ended);
    return { id: name, from, to, size, changes: changes_size, tested, damaged };
  });
}

/** @param {{ rows?: Row[] }} props */
function BackupTable({ rows }) {
  /** @type {import("../table.js").Column<Row>[]} */
  const columns = [
    { header: "Full backup", width: 128, cell: ({ from }) => html`<${Time} at=${from} />` },
    {
      header: "Restorable until",
      width: 128,
      cell: ({ to, damaged }) => {
        if (damaged) return html`<${SeverityIcon} severity="FAILING" /> damaged`;
        return to ? html`<${Time} at=${to} />` : html`<span class="quiet">not kept</span>`;
      },
    },
    { header: "Size", width: 90, isNumeric: true, cell: (row) => formatSize(toNumber(row.size)) },
    { header: "Changes", width: 90, isWideOnly: true, isNumeric: true, cell: (row) => (row.to ? formatSize(toNumber(row.changes)) : undefined) },
    {
      header: "Tested",
      width: 180,
      isWideOnly: true,
      cell: ({ tested, damaged }) => {
        if (damaged) return "failed";
        if (tested) return html`<${SeverityIcon} severity="SOUND" /> <${Time} at=${toNumber(tested)} />, all keys verified`;
        return html`<span class="quiet">not yet</span>`;
      },
    },
  ];
  return html`<${Table}
    label="Backups"
    columns=${columns}
    rows=${rows}
    placeholderRows=${4}
    empty="There are no full backups yet."
    id=${(/** @type {Row} */ { id }) => id}
  />`;
}

/** @param {{ archive: string, last: number }} props */
function RestoreForm({ archive, last }) {
  const [targetTime, setTargetTime] = useState("");
  const at = targetTime || new Date(last).toISOString().slice(0, 19).replace("T", " ");
  // embed.join cannot use the result of a plain restore, but it can grow from a local store.
  const command = serverInfo.manager === "join" ? "restore-local" : "restore";
  return html`<div class="tools">
    <label
      >Restore to${" "}
      <input
        type="text"
        style=${{ width: "186px" }}
        value=${at}
        title=${formatTimestamp(last)}
        onInput=${(/** @type {InputEvent} */ event) => setTargetTime(/** @type {HTMLInputElement} */ (event.target).value)}
    /></label>
    <${Command} text="kvorumutl ${command} ${archive} --at '${at.replaceAll("'", "")}' --data-dir new" />
  </div>`;
}
