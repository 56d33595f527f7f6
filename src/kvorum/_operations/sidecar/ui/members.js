// How the overview and the page Members show members.

import { getCellSeverity } from "./findings.js";
import { isLocalStore } from "./gateway.js";
import { Meter, Sparkline, Wrappable, html } from "./components.js";
import { buildUrl } from "./route.js";
import { formatAge, formatCount, formatDuration, formatOffset, formatPercent, formatRate, formatSize, toNumber } from "./format.js";

/** @typedef {import("./table.js").Column<pb.MemberReport>} MemberColumn */

/** The figures that mean nothing for a local store. */
const CLUSTER_FIGURES = ["State", "Leader since", "Behind", "Clock", "Certificate", "Data last agreed"];

/** Whether to show a column or a row about members. @param {{ header: unknown }} figure */
export function isRelevant({ header }) {
  return !(isLocalStore && CLUSTER_FIGURES.includes(String(header)));
}

/** @param {pb.MemberReport} member */
export function isOffline({ state = "SILENT" }) {
  return state === "SILENT";
}

/** A member's state in words. @param {pb.MemberReport} member @param {boolean} isOld whether the report is out of date */
export function formatState({ state = "SILENT" }, isOld) {
  if (isOld) return "unknown";
  return state === "SILENT" ? "offline" : state.toLowerCase();
}

/** @param {pb.MemberReport} member */
export function buildMemberUrl({ name = "" }) {
  return buildUrl(["members", name]);
}

/** Why a member is offline, and when it last responded. @param {pb.MemberReport} member @param {(time: number) => unknown} formatTime */
export function describeOffline({ silence = "", last_heard: lastSeen }, formatTime) {
  const explanation = silence && silence.charAt(0).toUpperCase() + silence.slice(1);
  return html`${explanation}${lastSeen && html`${explanation && ", "}last seen ${formatTime(toNumber(lastSeen))}`}`;
}

/**
 * Format a value that may be unknown.
 * @template V
 * @param {V | undefined} value
 * @param {(value: V) => string} format
 */
function formatIfDefined(value, format) {
  return value === undefined ? undefined : format(value);
}

/** How long until the first of a member's own certificates expires. @param {pb.MemberReport} member @param {number} now */
export function formatCertLifetime({ certificates = [] }, now) {
  const own = certificates.filter(({ use = "" }) => !use.endsWith(" CA"));
  if (!own.length) return undefined;
  const end = Math.min(...own.map(({ ends }) => toNumber(ends)));
  return new Date(end).getUTCFullYear() === 9999 ? "unlimited" : formatAge((end - now) / 1000);
}

/** @param {pb.MemberReport} member */
function getQuotaUsage({ db_size: size, quota }) {
  return quota === undefined || size === undefined ? undefined : toNumber(size) / toNumber(quota);
}

/**
 * Return the columns of the table of members.
 * @param {pb.Finding[]} findings
 * @param {number} now
 * @param {boolean} isOld whether the reports are out of date
 * @returns {MemberColumn[]}
 */
export function buildMemberColumns(findings, now, isOld) {
  /** @param {(keyof pb.MemberReport)[]} fields @returns {(member: pb.MemberReport) => import("./components.js").Severity | undefined} */
  const mark = (...fields) => (member) => getCellSeverity(findings, member, ...fields);
  return [
    { header: "Member", cell: ({ name }) => html`<b><${Wrappable} text=${name} /></b>`, mark: mark("id", "name") },
    { header: "State", cell: (member) => formatState(member, isOld), mark: mark("state", "silence", "alarms") },
    { header: "Behind", isNumeric: true, cell: ({ behind }) => formatIfDefined(behind, formatCount), mark: mark("behind", "applied") },
    {
      header: "Log sync p99",
      isNumeric: true,
      cell: ({ sync_p99: seconds }) => formatIfDefined(seconds, formatDuration),
      mark: mark("sync_p99", "sync_p50", "sync_history"),
      textWidthPx: 77,
      before: ({ sync_history: values }, severity) => values && html`<${Sparkline} values=${values} severity=${severity} />`,
    },
    { header: "Clock", isNumeric: true, isWideOnly: true, cell: ({ clock_offset: seconds }) => formatIfDefined(seconds, formatOffset), mark: mark("clock_offset") },
    {
      header: "Database",
      isNumeric: true,
      cell: (member) => formatIfDefined(getQuotaUsage(member), (part) => formatPercent(part, 1)),
      mark: mark("db_size", "db_size_in_use", "quota"),
      textWidthPx: 62,
      before: (member, severity) => formatIfDefined(getQuotaUsage(member), (part) => /** @type {any} */ (html`<${Meter} part=${part} severity=${severity} />`)),
    },
    { header: "Disk free", isNumeric: true, isWideOnly: true, cell: ({ disk_free: free }) => formatIfDefined(free, formatSize), mark: mark("disk_free", "disk_size") },
    {
      header: "Certificate",
      isNumeric: true,
      isWideOnly: true,
      cell: (member) => formatCertLifetime(member, now),
      mark: mark("certificates"),
    },
    { header: "Requests/s", isNumeric: true, isWideOnly: true, cell: ({ calls }) => formatIfDefined(calls, formatRate), mark: mark("calls", "call_p99") },
    { header: "Version", isNumeric: true, isWideOnly: true, cell: formatRelease, mark: mark("version", "release") },
  ];
}

/** "0.9.2", or "etcd 3.5.9" for an etcd member. @param {pb.MemberReport} member */
export function formatRelease({ release, version }) {
  return release?.startsWith("kvorum ") ? release.slice(7) : release ? `${release} ${version ?? ""}` : version;
}
