// A comparison of all members, with a column for each, so that differences stand out.

import { silence } from "../asking.js";
import { Chart } from "../chart.js";
import { cellMark, useDiagnosis, useFindings, worst } from "../findings.js";
import { here } from "../gateway.js";
import { Command, Mark, Notice, Part, Time, html } from "../kit.js";
import { firstEnd, isSilent, memberAddress, releaseOf, stateOf, whySilent } from "../members.js";
import { Refused } from "../refused.js";
import { route } from "../route.js";
import { Table } from "../table.js";
import { age, count, duration, number, offset, rate, second, share, size } from "../words.js";

const MINUTES = 60;

/**
 * @typedef {object} Line a line of the table, with one value for each member
 * @property {string} head
 * @property {(member: pb.MemberReport) => import("../kit.js").Children} cell undefined if the value is unknown
 * @property {(keyof pb.MemberReport)[]} fields the findings about these fields mark the cell
 */

/**
 * @template V
 * @param {V | undefined} value
 * @param {(value: V) => import("../kit.js").Children} shown
 */
function known(value, shown) {
  return value === undefined ? undefined : shown(value);
}

/** @param {number} now @returns {Line[]} */
function lines(now) {
  return [
    { head: "State", cell: stateOf, fields: ["state", "silence"] },
    { head: "Behind", cell: ({ behind }) => known(behind, count), fields: ["behind", "applied"] },
    { head: "Log sync p50", cell: ({ sync_p50: seconds }) => known(seconds, duration), fields: ["sync_p50"] },
    { head: "Log sync p99", cell: ({ sync_p99: seconds }) => known(seconds, duration), fields: ["sync_p99", "sync_history"] },
    { head: "Request p99", cell: ({ call_p99: seconds }) => known(seconds, duration), fields: ["call_p99"] },
    { head: "Requests/s", cell: ({ calls }) => known(calls, rate), fields: ["calls"] },
    { head: "Clock", cell: ({ clock_offset: seconds }) => known(seconds, offset), fields: ["clock_offset"] },
    { head: "Database", cell: ({ db_size: bytes }) => known(bytes, size), fields: ["db_size", "db_size_in_use"] },
    { head: "Quota used", cell: ({ db_size: bytes, quota }) => known(quota, (all) => share(number(bytes), number(all))), fields: ["quota"] },
    { head: "Disk free", cell: ({ disk_free: free }) => known(free, size), fields: ["disk_free", "disk_size"] },
    { head: "Memory", cell: ({ memory }) => known(memory, size), fields: ["memory"] },
    { head: "CPU", cell: ({ cpu }) => known(cpu, (part) => share(part, 1)), fields: ["cpu"] },
    { head: "Certificate", cell: (member) => known(firstEnd(member), (end) => age((end - now) / 1000)), fields: ["certificates"] },
    { head: "Alarms", cell: (member) => (isSilent(member) ? undefined : (member.alarms ?? []).join(", ") || "none"), fields: ["alarms"] },
    { head: "Data last agreed", cell: ({ integrity }) => known(integrity?.agreed, (time) => html`<${Time} at=${number(time)} />`), fields: ["integrity"] },
    { head: "Last scrub", cell: ({ integrity }) => known(integrity?.scrubbed, (time) => html`<${Time} at=${number(time)} />`), fields: ["integrity"] },
    { head: "Version", cell: releaseOf, fields: ["version", "release"] },
    { head: "Started", cell: ({ started }) => known(started, (time) => html`<${Time} at=${number(time)} />`), fields: ["started"] },
  ];
}

export function Page() {
  const state = useDiagnosis();
  const findings = useFindings();
  const chosen = route.value.rest[0] ?? "";
  const members = state.answer?.members;
  const member = members?.find(({ name }) => name === chosen);
  if (members && chosen && !member) {
    return html`<${Notice} is="UNKNOWN" title="There is no member ${chosen}" why="It may have been removed.">
      <p class="part"><a href="#/members">Show all members</a></p>
    <//>`;
  }
  return html`<${Refused} state=${state}>
    <${Compared} members=${members} chosen=${member} findings=${findings} now=${state.at ?? 0} />
    <${Syncs} members=${members ?? []} chosen=${chosen} findings=${findings} now=${state.at ?? 0} />
  <//>`;
}

/** @param {{ members?: pb.MemberReport[], chosen?: pb.MemberReport, findings: pb.Finding[], now: number }} props */
function Compared({ members, chosen, findings, now }) {
  /** @type {import("../table.js").Column<Line>[]} */
  const columns = [
    { head: html`<span class="unseen">What</span>`, width: 180, narrow: 130, cell: ({ head }) => head },
    ...(members ?? []).map((member) => ({
      head: html`<a href=${memberAddress(member)} aria-current=${member === chosen ? "true" : undefined}>${member.name}</a>`,
      width: 160,
      isFigure: true,
      cell: (/** @type {Line} */ { cell }) => cell(member),
      mark: (/** @type {Line} */ { fields }) => cellMark(findings, member, ...fields),
    })),
  ];
  const own = findings.filter(({ member: name }) => name && (!chosen || name === chosen.name));
  const silent = members?.filter(isSilent) ?? [];
  const answering = members && `${members.length - silent.length} of ${members.length} responding`;
  return html`<${Part}
    title=${chosen ? `${chosen.name} compared to the others` : "Members"}
    note=${chosen ? [...(chosen.client_urls ?? []), stateOf(chosen)].join(", ") : answering}
    more=${chosen && chosen.name !== here.member && html`<${Elsewhere} member=${chosen} />`}
  >
    <div class="sideways" style=${{ "--members": members?.length ?? 1 }}><${Table} label="Members" columns=${columns} rows=${members && lines(now)} expect=${15} id=${(/** @type {Line} */ { head }) => head} /></div>
    ${silent.map((member) => html`<p class="quiet">${member.name} is not responding. ${whySilent(member, second)}</p>`)}
    ${!silence.value && html`<ul class="steps">${own.map((each) => html`<${Advice} key=${`${each.rule} ${each.member}`} finding=${each} />`)}</ul>`}
  <//>`;
}

/** @param {{ finding: pb.Finding }} props */
function Advice({ finding: { severity, fault, figures, first, command, on } }) {
  return html`<li>
    <span><${Mark} is=${severity ?? "SOUND"} /> <b>${fault}</b> ${figures}${first && html`<br /><b>First:</b> ${first}`}</span>
    ${command && html`<${Command} text=${command} on=${on} />`}
  </li>`;
}

/** A link to the same page on another member. @param {{ member: pb.MemberReport }} props */
function Elsewhere({ member }) {
  const url = member.client_urls?.find((each) => /^https?:\/\//.test(each));
  return url ? html`<a href="${url.replace(/\/$/, "")}/ui/${location.hash}">Open ${member.name}</a>` : null;
}

/** @param {{ members: pb.MemberReport[], chosen: string, findings: pb.Finding[], now: number }} props */
function Syncs({ members, chosen, findings, now }) {
  const shown = members.filter(({ sync_history: values }) => values?.length);
  if (!shown.length) return null;
  const step = 60;
  const longest = Math.max(...shown.map(({ sync_history: values = [] }) => values.length), 1);
  const drawn = shown.map((member) => {
    const { name = "", sync_history: values = [] } = member;
    const is = worst(findings.filter((each) => each.member === name && each.column?.startsWith("sync")));
    // Align the newest values, even if a member has run for only a few minutes.
    return { name, is, isChosen: name === chosen, values: [...Array(longest - values.length).fill(-1), ...values] };
  });
  const title = `Log sync p99, last ${longest < MINUTES ? age(longest * step) : "hour"}`;
  return html`<${Part} title=${title}>
    <${Chart} title=${title} of="seconds" lines=${drawn} start=${now - (longest - 1) * step * 1000} step=${step} />
  <//>`;
}
