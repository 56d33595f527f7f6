// The times that can be restored, and the steps to do it.

import { clock } from "../../queries.js";
import { Procedure, SeverityIcon, html } from "../../components.js";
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
  const { at, error } = checkTime(text.trim(), [{ from, to }, ...usable.flatMap(listPeriods)]);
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
      <span class="quiet">or any second ${period}</span>
    </div>
    <div role="status">${error && html`<p class="step"><${SeverityIcon} severity="WARNING" /> ${error}</p>`}</div>
    ${!text && !isCurrent && html`<p class="step"><${SeverityIcon} severity="WARNING" /> Writes after ${formatTimestamp(to)} cannot be restored.</p>`}
    ${!error && html`<${RestoreSteps} source=${source} members=${members} />`}`;
}

/** Of older times, only the full backups are left. @param {pb.BackupTimeline} timeline @returns {Period[]} */
function listPeriods({ begun, ended, fulls = [] }) {
  const moments = fulls.filter(({ damaged }) => !damaged).map(({ time }) => ({ from: toNumber(time), to: toNumber(time) }));
  return [{ from: toNumber(begun), to: toNumber(ended) }, ...moments];
}

/**
 * Return the time for the command, or what is wrong with it. An empty text has neither.
 * @param {string} text
 * @param {[Period, ...Period[]]} periods the newest first
 * @returns {{ at?: string, error?: string }}
 */
function checkTime(text, periods) {
  if (!text) return {};
  const time = parseTime(text);
  if (time === undefined) return { error: `Write a time such as ${formatTimestamp(periods[0].from)}.` };
  if (periods.some(({ from, to }) => from <= time && time <= to)) return { at: formatTimestamp(time) };
  if (time > periods[0].to) return { error: `The backups end at ${formatTimestamp(periods[0].to)}.` };
  return { error: `No backup covers ${formatTimestamp(time)}.` };
}

/** Read "2026-12-20 10:41:05 UTC", of which only "10:41" is required. @param {string} text */
function parseTime(text) {
  const today = formatTimestamp(clock.peek()).slice(0, 10);
  const [match, date = today, hour = "", minute, second = "00"] = /^(?:(\d{4}-\d\d-\d\d)[ T])?(\d\d?):(\d\d)(?::(\d\d))?(?: UTC|Z)?$/.exec(text) ?? [];
  const time = match ? Date.parse(`${date}T${hour.padStart(2, "0")}:${minute}:${second}Z`) : NaN;
  // Browsers take 30 February for a day in March.
  return !Number.isNaN(time) && formatTimestamp(time).startsWith(date) ? time : undefined;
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
