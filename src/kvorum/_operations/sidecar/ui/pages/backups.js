// The backups in the archive, or how to get some.

import { useEffect } from "preact/hooks";

import { clock, refetchQuery, useQuery } from "../queries.js";
import { useDiagnosis } from "../findings.js";
import { commands, findDirectory } from "../commands.js";
import { AdviceText, Command, Notice, Procedure, Section, SeverityIcon, Time, html } from "../components.js";
import { DataState, Unknown } from "../data_state.js";
import { serverInfo } from "../gateway.js";
import { Table } from "../table.js";
import { formatAge, formatSize, formatTimestamp, toNumber } from "../format.js";
import { RestoreForm } from "./backups/restore_form.js";
import { planSnapshotRestore } from "./backups/restore_steps.js";

const POLL_INTERVAL_SECONDS = 30;
const REQUEST = { contents: true };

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
  const state = useQuery("insight/backups", REQUEST, POLL_INTERVAL_SECONDS);
  const members = useDiagnosis().response?.members ?? [];
  const { response } = state;
  const { reports = [], silent = [] } = response ?? {};
  // The diagnosis is more recent, because listing the archive is too expensive to repeat often.
  const latestReports = [...reports, ...members.map(({ backup = {} }) => backup)];
  const newestFull = Math.max(0, ...latestReports.map(({ full }) => toNumber(full)));
  const lacksNewestFull = response && reports.every(({ full }) => toNumber(full) < newestFull);
  useEffect(() => {
    if (lacksNewestFull && newestFull) refetchQuery("insight/backups", REQUEST);
  }, [lacksNewestFull, newestFull]);
  if (response && !reports.length) return html`<${DataState} state=${state}><${Advice} isPartial=${silent.length > 0} /><//>`;
  const activeReport = reports.find((report) => report.taking) ?? reports[0];
  const newest = Math.max(0, ...latestReports.map((report) => toNumber(report.newest)));
  const timelines = extendCurrent(response?.timelines ?? [], newest);
  const title = newest ? `Last backup ${formatAge(Math.max(0, clock.value - newest) / 1000)} ago` : "Backups";
  return html`<h1 class="unseen">Backups</h1>
    <${DataState} state=${state}>
      <${Section} title=${title}>
        ${activeReport?.damage && html`<p class="step"><${SeverityIcon} severity="FAILING" /> The newest backup cannot be restored: ${activeReport.damage}</p>`}
        ${reports.flatMap(({ name, errors = [] }) => errors.map((error) => html`<p class="step"><${SeverityIcon} severity="WARNING" /> ${name}: <${AdviceText} text=${error} /></p>`))}
        ${timelines.some(({ begun }) => toNumber(begun)) && html`<${RestoreForm} reports=${reports} timelines=${timelines} members=${members} />`}
      <//>
      <${Section} title="Full backups"><${ArchiveContents} response=${response && { ...response, timelines }} hasFull=${newestFull > 0} /><//>
    <//>`;
}

/**
 * The current timeline also covers the time since its last object, up to `newest`, before which all writes are in the archive.
 * @param {pb.BackupTimeline[]} timelines @param {number} newest
 */
function extendCurrent(timelines, newest) {
  return timelines.map((timeline, index) => (index || timeline.broken ? timeline : { ...timeline, ended: String(Math.max(toNumber(timeline.ended), newest)) }));
}

/** @param {{ response?: pb.BackupsResponse, hasFull: boolean }} props */
function ArchiveContents({ response, hasFull }) {
  if (response?.unlisted) return html`<${Unknown}>The archive cannot be listed: ${response.unlisted}<//>`;
  if (response && !response.reports?.some(({ archive }) => archive)) return html`<${Unknown}>Only users with the role root can see the backups.<//>`;
  if (response && hasFull && !response.timelines?.length) return html`<${Unknown}>A member has written a full backup, but the archive does not list it.<//>`;
  return html`<${BackupTable} rows=${response && (response.timelines ?? []).flatMap(buildRows)} />`;
}

/** How to get backups, which depends on what runs the member. @param {{ isPartial: boolean }} props */
function Advice({ isPartial }) {
  const { manager } = serverInfo;
  const archive = "s3://bucket/prefix";
  if (manager === "local") return html`<${SnapshotAdvice} />`;
  const directory = findDirectory(serverInfo.member);
  const [explanation, command] = {
    join: [
      "If all instances pass these arguments to embed.join, one of them writes every change to an archive. With kvorum up --instances, they are --backup-to and --restore-from.",
      `backup_to="${archive}", restore_from="${archive}"`,
    ],
    up: [
      "Restart the members with --backup-to, one at a time. One of them then writes every change to an archive.",
      directory ? commands.startWithBackups(archive, directory) : `--backup-to ${archive}`,
    ],
    "": ["If you add this flag to all members, one of them writes every change to an archive.", `--backup-to ${archive}`],
  }[manager];
  return html`<${Notice} severity="UNKNOWN" title=${`No member ${isPartial ? "that responds " : ""}takes backups`} explanation=${explanation}>
    <p><${Command} text=${command} /></p>
  <//>`;
}

function SnapshotAdvice() {
  return html`<${Notice} severity="UNKNOWN" title="This store takes no backups by itself" explanation="Take snapshots regularly, for example with cron.">
    <p><${Command} text=${commands.saveSnapshot()} /></p>
    <${Section} title="To restore a snapshot"><${Procedure} label="Steps to restore" steps=${planSnapshotRestore()} /><//>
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
    { header: "Full backup", width: 160, cell: ({ from }) => html`<${Time} at=${from} text=${formatTimestamp(from)} />` },
    {
      header: "Restorable until",
      width: 160,
      cell: ({ to, damaged }) => {
        if (damaged) return html`<${SeverityIcon} severity="FAILING" /> damaged`;
        return to ? html`<${Time} at=${to} text=${formatTimestamp(to)} />` : html`<span class="quiet">not kept</span>`;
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
