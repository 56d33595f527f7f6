// A comparison of all members, with a column for each, so that differences stand out.

import { outage } from "../queries.js";
import { Chart } from "../chart.js";
import { getCellSeverity, getMaxSeverity, isAboutMember, useDiagnosis, useFindings, useIsDiagnosisOld } from "../findings.js";
import { serverInfo } from "../gateway.js";
import { AdviceText, Command, Notice, Section, SeverityIcon, Time, html } from "../components.js";
import { buildMemberUrl, describeOffline, formatCertLifetime, formatRelease, formatState, isOffline, isRelevant } from "../members.js";
import { DataState } from "../data_state.js";
import { route } from "../route.js";
import { Table } from "../table.js";
import { formatAge, formatCount, formatDuration, formatOffset, formatPercent, formatRate, formatSize, formatTimeOfDay, toNumber } from "../format.js";

const HISTORY_MINUTES = 60;

/**
 * @typedef {object} MetricRow a line of the table, with one value for each member
 * @property {string} header
 * @property {(member: pb.MemberReport) => import("../components.js").Children} cell undefined if the value is unknown
 * @property {(keyof pb.MemberReport)[]} fields the findings about these fields mark the cell
 */

/**
 * @template V
 * @param {V | undefined} value
 * @param {(value: V) => import("../components.js").Children} format
 */
function formatIfDefined(value, format) {
  return value === undefined ? undefined : format(value);
}

/** @param {number} now @param {boolean} isOld @returns {MetricRow[]} */
function buildMetricRows(now, isOld) {
  return [
    { header: "State", cell: (member) => formatState(member, isOld), fields: ["state", "silence"] },
    { header: "Leader since", cell: ({ leader_since: since }) => formatIfDefined(since, (time) => html`<${Time} at=${toNumber(time)} />`), fields: [] },
    { header: "Behind", cell: ({ behind }) => formatIfDefined(behind, formatCount), fields: ["behind", "applied"] },
    { header: "Log sync p50", cell: ({ sync_p50: seconds }) => formatIfDefined(seconds, formatDuration), fields: ["sync_p50"] },
    { header: "Log sync p99", cell: ({ sync_p99: seconds }) => formatIfDefined(seconds, formatDuration), fields: ["sync_p99", "sync_history"] },
    { header: "Request p99", cell: ({ call_p99: seconds }) => formatIfDefined(seconds, formatDuration), fields: ["call_p99"] },
    { header: "Requests/s", cell: ({ calls }) => formatIfDefined(calls, formatRate), fields: ["calls"] },
    { header: "Clock", cell: ({ clock_offset: seconds }) => formatIfDefined(seconds, formatOffset), fields: ["clock_offset"] },
    { header: "Database", cell: ({ db_size: bytes }) => formatIfDefined(bytes, formatSize), fields: ["db_size", "db_size_in_use"] },
    { header: "Quota used", cell: ({ db_size: bytes, quota }) => formatIfDefined(quota, (all) => formatPercent(toNumber(bytes), toNumber(all))), fields: ["quota"] },
    { header: "Disk free", cell: ({ disk_free: free }) => formatIfDefined(free, formatSize), fields: ["disk_free", "disk_size"] },
    { header: "Memory", cell: ({ memory }) => formatIfDefined(memory, formatSize), fields: ["memory"] },
    { header: "CPU", cell: ({ cpu }) => formatIfDefined(cpu, (part) => formatPercent(part, 1)), fields: ["cpu"] },
    { header: "Certificate", cell: (member) => formatCertLifetime(member, now), fields: ["certificates"] },
    { header: "Alarms", cell: (member) => (isOffline(member) ? undefined : (member.alarms ?? []).join(", ") || "none"), fields: ["alarms"] },
    { header: "Data last agreed", cell: ({ integrity }) => formatIfDefined(integrity?.agreed, (time) => html`<${Time} at=${toNumber(time)} />`), fields: ["integrity"] },
    { header: "Last scrub", cell: ({ integrity }) => formatIfDefined(integrity?.scrubbed, (time) => html`<${Time} at=${toNumber(time)} />`), fields: ["integrity"] },
    { header: "Version", cell: formatRelease, fields: ["version", "release"] },
    { header: "Started", cell: ({ started }) => formatIfDefined(started, (time) => html`<${Time} at=${toNumber(time)} />`), fields: ["started"] },
  ];
}

export function Page() {
  const state = useDiagnosis();
  const findings = useFindings();
  const chosen = route.value.rest[0] ?? "";
  const members = state.response?.members;
  const member = members?.find(({ name }) => name === chosen);
  if (members && chosen && !member) {
    return html`<${Notice} severity="UNKNOWN" title="There is no member ${chosen}" explanation="It may have been removed.">
      <p class="part"><a href="#/members">Show all members</a></p>
    <//>`;
  }
  return html`<${DataState} state=${state}>
    <${MemberComparison} members=${members} chosen=${member} findings=${findings} now=${state.at ?? 0} />
    <${LogSyncChart} members=${members ?? []} chosen=${chosen} findings=${findings} now=${state.at ?? 0} />
  <//>`;
}

/** @param {{ members?: pb.MemberReport[], chosen?: pb.MemberReport, findings: pb.Finding[], now: number }} props */
function MemberComparison({ members, chosen, findings, now }) {
  const isOld = useIsDiagnosisOld();
  /** @type {import("../table.js").Column<MetricRow>[]} */
  const columns = [
    { header: html`<span class="unseen">What</span>`, width: 180, cell: ({ header }) => header },
    ...(members ?? []).map((member) => ({
      header: html`<a href=${buildMemberUrl(member)} aria-current=${member === chosen ? "true" : undefined}>${member.name}</a>`,
      width: 160,
      isNumeric: true,
      cell: (/** @type {MetricRow} */ { cell }) => cell(member),
      mark: (/** @type {MetricRow} */ { fields }) => getCellSeverity(findings, member, ...fields),
    })),
  ];
  const memberFindings = findings.filter((item) => (chosen ? isAboutMember(item, chosen) : item.member || item.members));
  const offlineMembers = members?.filter(isOffline) ?? [];
  const respondingText = members && (isOld ? `as of ${formatTimeOfDay(now)}` : `${members.length - offlineMembers.length} of ${members.length} responding`);
  return html`<${Section}
    title=${chosen ? `${chosen.name} compared to the others` : "Members"}
    note=${chosen ? [...(chosen.client_urls ?? []), formatState(chosen, isOld)].join(", ") : respondingText}
    more=${chosen && chosen.name !== serverInfo.member && html`<${MemberDashboardLink} member=${chosen} />`}
  >
    <div class="comparison"><${Table} label="Members" columns=${columns} rows=${members && buildMetricRows(now, isOld).filter(isRelevant)} placeholderRows=${15} isStale=${() => isOld} id=${(/** @type {MetricRow} */ { header }) => header} /></div>
    ${offlineMembers.map((member) => html`<p class="quiet">${member.name} is not responding. ${describeOffline(member, formatTimeOfDay)}</p>`)}
    ${!outage.value && html`<ul class="steps">${memberFindings.map((item) => html`<${Advice} key=${`${item.rule} ${item.member}`} finding=${item} />`)}</ul>`}
  <//>`;
}

/** @param {{ finding: pb.Finding }} props */
function Advice({ finding: { severity, fault, figures, command, on } }) {
  return html`<li>
    <span><${SeverityIcon} severity=${severity ?? "SOUND"} /> <b>${fault}</b> <${AdviceText} text=${figures} on=${command ? undefined : on} /></span>
    ${command && html`<${Command} text=${command} on=${on} />`}
  </li>`;
}

/** A link to the same page on another member. @param {{ member: pb.MemberReport }} props */
function MemberDashboardLink({ member }) {
  const url = member.client_urls?.find((item) => /^https?:\/\//.test(item));
  return url ? html`<a href="${url.replace(/\/$/, "")}/ui/${location.hash}">Open ${member.name}</a>` : null;
}

/** @param {{ members: pb.MemberReport[], chosen: string, findings: pb.Finding[], now: number }} props */
function LogSyncChart({ members, chosen, findings, now }) {
  const visible = members.filter(({ sync_history: values }) => values?.length);
  if (!visible.length) return null;
  const step = 60;
  const longest = Math.max(...visible.map(({ sync_history: values = [] }) => values.length), 1);
  const chartLines = visible.map((member) => {
    const { name = "", sync_history: values = [] } = member;
    const severity = getMaxSeverity(findings.filter((item) => isAboutMember(item, member) && item.column?.startsWith("sync")));
    // Align the newest values, even if a member has run for only a few minutes.
    return { name, severity, isSelected: name === chosen, values: [...Array(longest - values.length).fill(-1), ...values] };
  });
  const title = `Log sync p99, last ${longest < HISTORY_MINUTES ? formatAge(longest * step) : "hour"}`;
  return html`<${Section} title=${title}>
    <${Chart} title=${title} of="seconds" lines=${chartLines} start=${now - (longest - 1) * step * 1000} step=${step} />
  <//>`;
}
