// The overview: the state of the cluster, what to do, and the evidence, always in the same places.

import { useEffect, useState } from "preact/hooks";

import { clock, outage, useQuery } from "../queries.js";
import { Chart } from "../chart.js";
import { EventList, MissingEvents } from "../events.js";
import { getLoadSeverity, useDiagnosis, useFindings, useIsDiagnosisOld } from "../findings.js";
import { AdviceText, Command, Meter, Prefix, Section, SeverityIcon, SeverityText, Time, html } from "../components.js";
import { buildMemberColumns, buildMemberUrl, describeOffline, isOffline, isRelevant } from "../members.js";
import { isLocalStore, serverInfo } from "../gateway.js";
import { DataState } from "../data_state.js";
import { buildUrl, buildUrlWithParams, route } from "../route.js";
import { Table } from "../table.js";
import { useFittedRange } from "../time_range.js";
import { decodeKey, formatDate, formatGrowth, formatHourMinute, formatPercent, formatRate, formatSize, formatTimeOfDay, isToday, toNumber } from "../format.js";
import { ExpiresNext } from "./expiry_table.js";
import { TrafficGaps, describeNoRequests } from "./traffic_gaps.js";

/** @typedef {import("../components.js").Severity} Severity */

const HOUR_MS = 3600 * 1000;
/**
 * Seconds between two requests of a query. With four such queries, and the diagnosis every 3 s, the page makes one
 * request per second, and shows every change within 10 s.
 */
const POLL_INTERVAL_SECONDS = 6;
/** Rows of "What to do", which always has the same height. */
const FINDING_ROWS = 3;
/** Lines of "Last hour" and "Earlier today" together. */
const MAX_EVENTS = 9;
/** Events to request, in order to count those of the last hour. */
const MAX_COUNTED_EVENTS = 200;
const MAX_ROWS = 5;

export function Page() {
  return html`
    ${!outage.value && html`<${StatusSummary} /><${FindingList} />`}
    <div class="three overview">
      <${MemberTable} /><${RecentEvents} /><${RequestRateChart} /><${LatencyChart} />${!isLocalStore && html`<${BusiestClients} />`}<${FastestGrowth} /><${ExpiresNext} rows=${MAX_ROWS} intervalSeconds=${POLL_INTERVAL_SECONDS} />
    </div>
  `;
}

/** Return the facts, or placeholders while they are not known. @returns {pb.Fact[]} */
function useFacts() {
  const { response, at = 0, rpcError } = useDiagnosis();
  const isOld = useIsDiagnosisOld();
  const { facts = [{}, {}, {}, {}] } = response ?? {};
  if (!isOld && !rpcError) return facts;
  const detail = response ? `last diagnosis at ${formatTimeOfDay(at)}` : `no diagnosis from ${serverInfo.member}`;
  return [{ severity: "UNKNOWN", answer: "State unknown", detail }, ...facts.slice(1).map(() => ({}))];
}

function StatusSummary() {
  const facts = useFacts();
  return html`<ul class="facts">
    ${facts.map(({ question = "WRITES", severity = "SOUND", answer, detail, detail_severity: detailSeverity }, index) => {
      const displaySeverity = answer ? severity : "UNKNOWN";
      const Title = index ? "h2" : "h1";
      return html`<li class="${answer ? question.toLowerCase() : ""} ${displaySeverity.toLowerCase()}">
        <${SeverityIcon} severity=${displaySeverity} large=${index === 0} />
        <div>
          <${Title}>${answer ?? "–"}<//>
          <p class="quiet"><${SeverityText} severity=${detailSeverity} after>${detail}<//></p>
        </div>
      </li>`;
    })}
  </ul>`;
}

// ---- What to do ----

function FindingList() {
  const { response, at = 0 } = useDiagnosis();
  const isOld = useIsDiagnosisOld();
  const isCurrent = Boolean(response) && !isOld;
  const { findings: all = [], next = [], checks } = response ?? {};
  const unresolved = all.filter(({ ended }) => !ended);
  // Old advice may still help, but old good news would mislead.
  const findings = isOld ? unresolved : all;
  const isAllClear = isCurrent && !findings.length;
  const showsAll = route.value.params["findings"] === "all";
  const visible = showsAll ? findings : findings.slice(0, FINDING_ROWS);
  const more = findings.length - visible.length;
  const freeRows = Math.max(0, FINDING_ROWS - visible.length - (isAllClear ? 1 : 0));
  const later = next.slice(0, freeRows);
  const empty = freeRows - later.length;
  return html`<${Section}
    title="What to do"
    name="do-now"
    note=${unresolved.length || undefined}
    more=${more > 0 && html`<a href=${buildUrlWithParams({ findings: "all" })}>${more} more</a>`}
  >
    <ul class="findings">
      ${visible.map((item) => html`<${FindingRow} key=${`${item.rule} ${item.member} ${item.user} ${item.command}`} finding=${item} />`)}
      ${isAllClear &&
      html`<li class="three">
        <p class="both"><${SeverityIcon} severity="SOUND" /><span><b>No problems found.</b> ${checks} checks passed.</span><span class="quiet when">at ${formatHourMinute(at)}</span></p>
      </li>`}
      ${later.map((item) => html`<${FindingRow} key=${`${item.rule} ${item.member}`} finding=${item} />`)}
      ${Array.from({ length: empty }, () => html`<li class="three"><p class="both quiet">${!isCurrent && "–"}</p></li>`)}
    </ul>
    <${FindingAnnouncer} findings=${response && unresolved} />
  <//>`;
}

/** The text of links to the evidence, by page. @type {Record<string, string>} */
const LINK_LABELS = {
  traffic: "Show traffic",
  space: "Show space",
  members: "Show members",
  events: "Show events",
  keys: "Show keys",
  leases: "Show leases",
  users: "Show users",
  backups: "Show backups",
};

/** @param {{ finding: pb.Finding }} props */
function FindingRow({ finding }) {
  const { severity = "SOUND", fault, figures, since, ended, command, on, link = "", column } = finding;
  const displaySeverity = ended ? "SOUND" : severity;
  const page = /^#\/(\w+)/.exec(link)?.[1] ?? "";
  const label = column === "certificates" ? "Show certificates" : (LINK_LABELS[page] ?? "Show details");
  return html`<li class="three ${ended ? "quiet" : ""}">
    <p class="both">
      <${SeverityIcon} severity=${displaySeverity} />
      <span><b>${fault}</b> <${AdviceText} text=${figures} on=${command ? undefined : on} />${ended && " This message will disappear in a minute."}</span>
      ${since && html`<span class="quiet when"><${FindingTime} at=${toNumber(ended ?? since)} hasEnded=${Boolean(ended)} /></span>`}
    </p>
    ${!ended && html`<p>${command ? html`<${Command} text=${command} on=${on} />` : link.startsWith("#/") && html`<a href=${link}>${label}</a>`}</p>`}
  </li>`;
}

/** "since 10:31", "on 30 Jan" for the future, or "10:49" for resolved findings. @param {{ at: number, hasEnded: boolean }} props */
function FindingTime({ at, hasEnded }) {
  const now = clock.peek();
  if (at > now) return html`${isToday(at, now) ? "at" : "on"} <${Time} at=${at} text=${isToday(at, now) ? formatHourMinute(at) : formatDate(at, now)} />`;
  return html`${!hasEnded && "since "}<${Time} at=${at} />`;
}

/** Announces new findings to screen readers. @param {{ findings?: pb.Finding[] }} props */
function FindingAnnouncer({ findings }) {
  const [seen, setSeen] = useState(/** @type {string[] | undefined} */ (undefined));
  const [announced, setAnnounced] = useState(/** @type {string[]} */ ([]));
  const faults = findings?.map(({ fault = "" }) => fault);
  useEffect(() => {
    if (!faults) return;
    const fresh = seen ? faults.filter((fault) => !seen.includes(fault)) : [];
    // What has ended must go, because a screen reader can still move to this text.
    if (fresh.length || announced.some((fault) => !faults.includes(fault))) setAnnounced(fresh);
    setSeen(faults);
  }, [faults?.join()]);
  return html`<p class="unseen" role="status">${announced.join(" ")}</p>`;
}

// ---- The evidence ----

function MemberTable() {
  const state = useDiagnosis();
  const findings = useFindings();
  const isOld = useIsDiagnosisOld();
  const columns = buildMemberColumns(findings, state.at ?? 0, isOld).filter(isRelevant);
  const members = state.response?.members;
  const scrolls = (members?.length ?? 0) > MAX_ROWS;
  return html`<${Section} title="Members" note=${isOld && `as of ${formatTimeOfDay(state.at ?? 0)}`} name="both members">
    <${DataState} state=${state}>
      <div class=${scrolls ? "scrolls" : ""} tabindex=${scrolls ? 0 : undefined}>
        <${Table}
          label="Members"
          columns=${columns}
          rows=${members}
          id=${(/** @type {pb.MemberReport} */ { id, name }) => id ?? name ?? ""}
          to=${buildMemberUrl}
          isStale=${() => isOld}
          mergedCell=${(/** @type {pb.MemberReport} */ member) => isOffline(member) && describeOffline(member, formatTimeOfDay)}
        />
      </div>
    <//>
  <//>`;
}

function RecentEvents() {
  const state = useQuery("insight/events", { limit: String(MAX_COUNTED_EVENTS) }, POLL_INTERVAL_SECONDS);
  const events = state.response && (state.response.events ?? []);
  const now = state.at ?? 0;
  const last = (events ?? []).filter(({ time }) => toNumber(time) > now - HOUR_MS);
  const earlier = (events ?? []).filter(({ time }) => toNumber(time) <= now - HOUR_MS && isToday(toNumber(time), now));
  const isCountCutOff = state.response?.more && last.length === events?.length;
  const visible = last.slice(0, MAX_EVENTS);
  const rest = earlier.slice(0, Math.max(0, MAX_EVENTS - Math.max(1, visible.length)));
  return html`<div class="changes">
    <${Section}
      title="Last hour"
      note=${events && `${isCountCutOff ? "at least " : ""}${last.length || "no"} change${last.length === 1 ? "" : "s"}`}
      more=${html`<a href="#/events">All events</a>`}
    >
      <${DataState} state=${state}>
        <${EventList} events=${events && visible} />
        <${MissingEvents} response=${state.response} since=${now - HOUR_MS} />
      <//>
    <//>
    ${rest.length > 0 && html`<${Section} title="Earlier today" name="wide"><${EventList} events=${rest} /><//>`}
  </div>`;
}

/** The longest time range of the charts in seconds. */
const CHART_RANGE_SECONDS = 3600;

/** The query without a filter. All components share it, so that it is sent only once. */
function useUnfilteredRequest() {
  return { range: String(useFittedRange(CHART_RANGE_SECONDS)) };
}

/** The worst finding about a client's traffic, which gets its own line in the chart. */
function useClientFinding() {
  return useFindings().find(({ user, address }) => user || address);
}

function RequestRateChart() {
  const clientFinding = useClientFinding();
  const { user, address: from } = clientFinding ?? {};
  const request = useUnfilteredRequest();
  const all = useQuery("insight/traffic", request, POLL_INTERVAL_SECONDS);
  const filtered = useQuery("insight/traffic", clientFinding ? { ...request, user, address: from } : request, clientFinding ? 2 * POLL_INTERVAL_SECONDS : POLL_INTERVAL_SECONDS);
  const { start, step = 1, lines } = filtered.response ?? all.response ?? {};
  const visible = lines
    ?.filter(({ quantity = "CALLS", member }) => quantity === "CALLS" && !member)
    .map(({ chosen, values = [] }) => ({ name: chosen ? (user ?? from ?? "") : "all", values, severity: chosen ? clientFinding?.severity : undefined }));
  const notes = clientFinding?.since ? [{ time: toNumber(clientFinding.since), text: formatChartNote(clientFinding) }] : [];
  return html`<${Section} title="Requests per second">
    <${DataState} state=${all}>
      <${Chart} title="Requests per second" of="calls" lines=${visible} start=${toNumber(start)} step=${step} notes=${notes} />
      <${TrafficGaps} response=${all.response} />
    <//>
  <//>`;
}

function LatencyChart() {
  const state = useQuery("insight/traffic", useUnfilteredRequest(), POLL_INTERVAL_SECONDS);
  const findings = useFindings();
  const { start, step = 1, lines } = state.response ?? {};
  const slow = findings.find(({ member, column = "" }) => member && /^(sync|call|behind|cpu|memory)/.test(column));
  const visible = lines
    ?.filter(({ quantity, member, chosen }) => quantity === "SECONDS" && member && !chosen)
    .map(({ member = "", values = [] }) => ({ name: member, values, severity: member === slow?.member ? slow.severity : undefined }));
  const notes = slow?.since ? [{ time: toNumber(slow.since), text: formatChartNote(slow) }] : [];
  return html`<${Section} title="Request latency, p99">
    <${DataState} state=${state}>
      <${Chart} title="Request latency, p99" of="seconds" lines=${visible} start=${toNumber(start)} step=${step} notes=${notes} />
    <//>
  <//>`;
}

/** A finding as a label in a chart. @param {pb.Finding} finding */
function formatChartNote({ fault = "" }) {
  return fault.replace(/^User |\.$/g, "");
}

function BusiestClients() {
  const state = useQuery("insight/traffic", useUnfilteredRequest(), POLL_INTERVAL_SECONDS);
  const findings = useFindings();
  const all = state.response?.all?.bytes ?? 0;
  /** @type {import("../table.js").Column<pb.Load>[]} */
  const columns = [
    { header: "User", cell: ({ user }) => user || undefined, mark: (load) => getLoadSeverity(findings, load) },
    { header: "From", cell: ({ address: from }) => from },
    { header: "Prefix", isWideOnly: true, cell: ({ prefix }) => (prefix ? html`<${Prefix} of=${prefix} />` : undefined) },
    { header: "Requests/s", isNumeric: true, cell: ({ calls = 0 }) => formatRate(calls) },
    {
      header: "Bytes",
      isNumeric: true,
      cell: ({ bytes = 0 }) => formatPercent(bytes, all),
      textWidthPx: 42,
      before: (load) => html`<${Meter} part=${(load.bytes ?? 0) / (all || 1)} severity=${getLoadSeverity(findings, load)} />`,
    },
  ];
  return html`<${Section} title="Busiest clients" note="now" name="small" more=${html`<a href="#/traffic">All traffic</a>`}>
    <${DataState} state=${state}>
      <${Table}
        label="Busiest clients"
        columns=${columns}
        rows=${state.response && (state.response.senders ?? []).slice(0, MAX_ROWS)}
        placeholderRows=${MAX_ROWS}
        empty=${describeNoRequests(state, { isLatest: true })}
        id=${(/** @type {pb.Load} */ { user, address: from, prefix }) => `${user} ${from} ${prefix}`}
        to=${(/** @type {pb.Load} */ { user, address: from, prefix }) => buildUrl("traffic", { user, address: from, prefix: decodeKey(prefix), rates: "latest" })}
      />
    <//>
  <//>`;
}

function FastestGrowth() {
  const state = useQuery("insight/space", { limit: String(MAX_ROWS), by_growth: true }, POLL_INTERVAL_SECONDS);
  /** @param {pb.PrefixSize} prefix */
  const totalSize = ({ live, history }) => toNumber(live) + toNumber(history);
  /** @type {import("../table.js").Column<pb.PrefixSize>[]} */
  const columns = [
    { header: "Prefix", width: 192, cell: ({ prefix }) => html`<${Prefix} of=${prefix} />` },
    { header: "Size", width: 80, isNumeric: true, cell: (row) => formatSize(totalSize(row)) },
    { header: "History", width: 77, isNumeric: true, cell: (row) => formatPercent(toNumber(row.history), totalSize(row)) },
    { header: "Per day", width: 89, isNumeric: true, cell: ({ growth: more }) => (more === undefined ? undefined : formatGrowth(more)) },
  ];
  const noRows = toNumber(state.response?.live) ? "No growing prefix is known." : "There are no keys yet.";
  return html`<${Section} title="Fastest growth" note=${state.response?.estimated ? "Estimated" : undefined} more=${html`<a href="#/space">All space</a>`}>
    <${DataState} state=${state}>
      <${Table}
        label="Fastest growth"
        columns=${columns}
        rows=${state.response && (state.response.prefixes ?? []).slice(0, MAX_ROWS)}
        placeholderRows=${MAX_ROWS}
        empty=${state.response?.counted ? noRows : "Counting the keys. This can take a few minutes."}
        id=${(/** @type {pb.PrefixSize} */ { prefix }) => prefix ?? ""}
        to=${(/** @type {pb.PrefixSize} */ { prefix }) => buildUrl("keys", { below: decodeKey(prefix) })}
      />
    <//>
  <//>`;
}

