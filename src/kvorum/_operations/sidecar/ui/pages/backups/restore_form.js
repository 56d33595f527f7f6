// The times that can be restored, and the steps to do it.

import { clock } from "../../queries.js";
import { commands } from "../../commands.js";
import { Command, Procedure, SeverityIcon, html } from "../../components.js";
import { Unknown } from "../../data_state.js";
import { buildUrlWithParams, navigate, route } from "../../route.js";
import { formatTimestamp, toNumber } from "../../format.js";
import { planRestore } from "./restore_steps.js";

/** @typedef {{ from: number, to: number }} Period */

/**
 * @typedef {object} Props
 * @property {pb.BackupReport[]} reports
 * @property {pb.BackupTimeline[]} timelines at least one can be restored
 * @property {pb.MemberReport[]} members
 */

/** @param {Props} props */
export function RestoreForm({ reports, timelines, members }) {
  const text = route.value.params["at"] ?? "";
  const usable = timelines.filter(({ begun }) => toNumber(begun));
  const [latest = {}] = usable;
  const isCurrent = latest === timelines[0] && !latest.broken;
  const from = toNumber(latest.begun);
  const to = toNumber(latest.ended);
  const { at, error, isUnlisted } = checkPoint(text.trim(), usable);
  // Without --at, a restore includes what is backed up after the command was copied, but stops if later changes are damaged.
  const source = { ...describeArchive(reports, usable), at: at ?? (isCurrent ? undefined : latest.last) };
  /** @param {InputEvent} event */
  const handleInput = ({ target }) => navigate(buildUrlWithParams({ at: /** @type {HTMLInputElement} */ (target).value }), { replace: true });
  const period = isCurrent ? `since ${formatTimestamp(from)}` : `from ${formatTimestamp(from)} to ${formatTimestamp(to)}`;
  return html`<div class="tools">
      <label
        >Restore to (UTC)${" "}
        <input type="text" style=${{ width: "200px" }} value=${text} placeholder="the newest state" aria-invalid=${Boolean(error)} onInput=${handleInput}
      /></label>
      <span class="quiet">or a revision, or any second ${period}</span>
    </div>
    <div role="status">${error && html`<p class="step"><${SeverityIcon} severity="WARNING" /> ${error}</p>`}${isUnlisted && html`<${UnlistedNotice} archive=${source.archive} />`}</div>
    ${!text && !isCurrent && html`<p class="step"><${SeverityIcon} severity="WARNING" /> Writes after ${formatTimestamp(to)} cannot be restored.</p>`}
    ${!error && html`<${RestoreSteps} source=${source} members=${members} />`}`;
}

/** Of older times, only the full backups are left. @param {pb.BackupTimeline} timeline @returns {Period[]} */
function listPeriods({ begun, ended, fulls = [] }) {
  const moments = fulls.filter(({ damaged }) => !damaged).map(({ time }) => ({ from: toNumber(time), to: toNumber(time) }));
  return [{ from: toNumber(begun), to: toNumber(ended) }, ...moments];
}

/**
 * Return the value for the command's --at, or what is wrong with it. An empty text has neither.
 *
 * Only the command knows everything that can be restored, because it also reads the backups of the clusters that this one
 * was restored from. So a point that `isUnlisted` is not refused.
 * @param {string} text
 * @param {pb.BackupTimeline[]} timelines the newest first
 * @returns {{ at?: string, error?: string, isUnlisted?: boolean }}
 */
function checkPoint(text, timelines) {
  if (!text) return {};
  if (/^[1-9]\d{0,18}$/.test(text)) return { at: text, isUnlisted: !timelines.some((timeline) => hasRevision(timeline, Number(text))) };
  const [{ begun, ended } = {}] = timelines;
  const time = parseTime(text);
  if (time === undefined) return { error: `Write a time such as ${formatTimestamp(toNumber(begun))}, or a revision.` };
  const isUnlisted = !timelines.flatMap(listPeriods).some(({ from, to }) => from <= time && time <= to);
  if (isUnlisted && time > toNumber(ended)) return { error: `The backups end at ${formatTimestamp(toNumber(ended))}.` };
  return { at: formatTimestamp(time), isUnlisted };
}

/** @param {pb.BackupTimeline} timeline @param {number} revision */
function hasRevision({ begun, last, fulls = [] }, revision) {
  const starts = fulls.filter(({ damaged, time }) => !damaged && toNumber(time) >= toNumber(begun));
  return revision <= toNumber(last) && starts.some((full) => toNumber(full.revision) <= revision);
}

const TIME_PATTERN = /^(?:(\d{4}-\d\d-\d\d)[ T])?(\d\d?):(\d\d)(?::(\d\d))?(?: UTC|Z| ?([+-])([01]\d|2[0-3])(?::?([0-5]\d))?)?$/;

/** Read "2026-12-20 10:41:05 UTC" or "2026-12-20T11:41:05+01:00", of which only "10:41" is required. @param {string} text */
function parseTime(text) {
  const [match, typedDate, hour = "", minute, second = "00", sign, offsetHours, offsetMinutes] = TIME_PATTERN.exec(text) ?? [];
  if (!match) return undefined;
  const offsetMs = (sign === "-" ? -1 : 1) * (60 * toNumber(offsetHours) + toNumber(offsetMinutes)) * 60_000;
  const date = typedDate ?? formatTimestamp(clock.peek() + offsetMs).slice(0, 10);
  const localTime = Date.parse(`${date}T${hour.padStart(2, "0")}:${minute}:${second}Z`);
  // Browsers take 30 February for a day in March.
  return !Number.isNaN(localTime) && formatTimestamp(localTime).startsWith(date) ? localTime - offsetMs : undefined;
}

/** @param {{ archive: string }} props */
function UnlistedNotice({ archive }) {
  return html`<p class="step">
      <${SeverityIcon} severity="WARNING" /> This is not among the backups below. The archive may still have it, for example from before a restore. Check that before you stop any member:
    </p>
    <${Command} text=${commands.listArchive(archive)} />`;
}

/** @param {pb.BackupReport[]} reports @param {pb.BackupTimeline[]} timelines */
function describeArchive(reports, timelines) {
  const active = reports.find(({ taking }) => taking) ?? reports.find(({ archive }) => archive);
  // An archive has several keys once a cluster was restored from it, and a restore does not choose among them.
  const signingKeys = [...new Set([...reports.map((report) => report.signing_key ?? ""), ...timelines.flatMap(({ keys = [] }) => keys)])];
  return {
    archive: active?.archive ?? "",
    isEncrypted: reports.some(({ encrypted }) => encrypted),
    hasKeyFromSecret: reports.some((report) => report.can_decrypt),
    signingKeys: signingKeys.filter(Boolean),
  };
}

/** @param {{ source: import("../../commands.js").RestoreSource, members: pb.MemberReport[] }} props */
function RestoreSteps({ source, members }) {
  const steps = planRestore(source, members);
  if (!steps) return html`<${Unknown}>The steps need the list of members, which has not arrived yet.<//>`;
  return html`<p class="step quiet">Copy all steps first, because this page is unavailable while the members are stopped.</p>
    <${Procedure} label="Steps to restore" steps=${steps} />`;
}
