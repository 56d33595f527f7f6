// Traffic by user, address, method and prefix, and the slowest requests.

import { useQuery } from "../queries.js";
import { Chart } from "../chart.js";
import { getLoadSeverity, useFindings } from "../findings.js";
import { isLocalStore } from "../gateway.js";
import { ChoiceLinks, Prefix, Section, html } from "../components.js";
import { DataState } from "../data_state.js";
import { buildUrlWithParams, navigate, route } from "../route.js";
import { InvalidTimeNotice, TimeRangePicker, getSelectedTimeRange, useFittedRange } from "../time_range.js";
import { Table } from "../table.js";
import { decodeKey, encodeKey, formatDuration, formatRate, formatTimeOfDay, formatTraffic, toNumber } from "../format.js";
import { TrafficGaps, describeNoRequests } from "./traffic_gaps.js";

/** Seconds between two requests, per hour of the time range, because members add up the whole range each time. */
const POLL_INTERVAL_SECONDS = 5;
/** Rows of each table at first, and at most. */
const ROWS = { initial: 10, max: 100 };

/** @typedef {"user" | "address" | "method" | "prefix"} FilterKind */
/** @type {{ kind: FilterKind, header: string, list: "users" | "addresses" | "methods" | "prefixes" }[]} */
const FILTER_KINDS = [
  { kind: "user", header: "User", list: "users" },
  { kind: "address", header: "Address", list: "addresses" },
  { kind: "method", header: "Method", list: "methods" },
  { kind: "prefix", header: "Prefix", list: "prefixes" },
];

export function Page() {
  const { seconds, until } = getSelectedTimeRange("range", "1h");
  const fittedSeconds = useFittedRange(seconds);
  const { params } = route.value;
  const filters = FILTER_KINDS.filter(({ kind }) => params[kind]);
  const chosen = Object.fromEntries(
    filters.map(({ kind }) => [kind, kind === "prefix" ? encodeKey(params[kind] ?? "") : params[kind]]),
  );
  // By default, the tables cover the same time as the charts, so that they explain a peak that has passed.
  const average = params["rates"] !== "latest";
  const limit = params["rows"] === "all" ? ROWS.max : ROWS.initial;
  const request = { range: String(until ? seconds : fittedSeconds), limit: String(limit), average, ...(until && { until: String(until) }), ...chosen };
  const state = useQuery("insight/traffic", request, until ? Infinity : POLL_INTERVAL_SECONDS * Math.ceil(seconds / 3600));
  const name = filters.map(({ kind }) => params[kind]).join(", ");
  return html`
    <div class="tools">
      ${filters.map(
        ({ kind, header }) =>
          html`<a class="chip" href=${buildUrlWithParams({ [kind]: "" })} aria-label="${header} ${params[kind]}: remove this filter">${header} ${params[kind]} <span aria-hidden="true">×</span></a>`,
      )}
      <${FilterForm} response=${state.response} />
      <${RateSummary} response=${state.response} isFiltered=${filters.length > 0} />
      <${TimeRangePicker} parameter="range" defaultRange="1h" names=${["15m", "1h", "6h"]} />
    </div>
    <${InvalidTimeNotice} />
    ${isLocalStore && html`<p class="refused">This page does not see reads from shared memory, because they need no request.</p>`}
    <${DataState} state=${state}>
      <${TrafficGaps} response=${state.response} />
      <div class="two">
        <${TrafficChart} title="Requests per second" of="calls" response=${state.response} name=${name} />
        <${TrafficChart} title="Bytes per second" of="bytes" response=${state.response} name=${name} />
      </div>
      <${Sources} response=${state.response} average=${average} limit=${limit} empty=${describeNoRequests(state, { isLatest: !average })} />
      <${SlowestRequests} response=${state.response} name=${name} />
    <//>
  `;
}

/** @param {{ response?: pb.TrafficResponse, average: boolean, limit: number, empty: string }} props */
function Sources({ response, average, limit, empty }) {
  const isCutOff = FILTER_KINDS.some(({ list }) => (response?.[list]?.length ?? 0) >= limit);
  return html`<${Section} title="Sources" note=${average ? "average over the time in the charts" : "in the last few seconds of the charts"} more=${html`<${RatePicker} average=${average} />`}>
    <div class="four">${FILTER_KINDS.map((item) => html`<${LoadTable} key=${item.kind} of=${item} response=${response} empty=${empty} />`)}</div>
    ${isCutOff && html`<p class="refused">Each table shows only the ${limit} busiest. ${limit < ROWS.max && html`<a href=${buildUrlWithParams({ rows: "all" })}>Show more</a>`}</p>`}
  <//>`;
}

/** @param {{ average: boolean }} props */
function RatePicker({ average }) {
  const choices = [
    { name: "average", text: "Average", to: buildUrlWithParams({ rates: "" }) },
    { name: "latest", text: "Latest", to: buildUrlWithParams({ rates: "latest" }) },
  ];
  return html`<${ChoiceLinks} label="Rates" chosen=${average ? "average" : "latest"} choices=${choices} />`;
}

/** "2,512 of 3,160 requests per second" @param {{ response?: pb.TrafficResponse, isFiltered: boolean }} props */
function RateSummary({ response, isFiltered }) {
  /** @param {boolean} chosen */
  const last = (chosen) =>
    response?.lines?.find((line) => isCalls(line) && Boolean(line.chosen) === chosen)?.values?.findLast((value) => value >= 0);
  const all = last(false);
  const part = last(true);
  if (all === undefined) return null;
  return html`<span class="quiet">${isFiltered && part !== undefined && `${formatRate(part)} of `}${formatRate(all)} ${formatRate(all) === "1" ? "request" : "requests"} per second</span>`;
}

/** @param {pb.Line} line */
function isCalls({ quantity = "CALLS", member }) {
  return quantity === "CALLS" && !member;
}

/**
 * One field for all filters. It detects the kind of filter from the text.
 * @param {{ response?: pb.TrafficResponse }} props
 */
function FilterForm({ response = {} }) {
  const suggestions = FILTER_KINDS.flatMap(({ kind, list }) => (response[list] ?? []).map((load) => ({ kind, value: getLoadName(load, kind) })));
  /** @param {SubmitEvent} event */
  const add = (event) => {
    event.preventDefault();
    const form = /** @type {HTMLFormElement} */ (event.target);
    const value = String(new FormData(form).get("filter")).trim();
    if (!value) return;
    form.reset();
    navigate(buildUrlWithParams({ [detectFilterKind(value, suggestions)]: value }));
  };
  return html`<form onSubmit=${add}>
    <input type="search" name="filter" data-search list="known" placeholder="Add a filter" aria-label="Add a filter: a user, an address, a method or a prefix" autocomplete="off" spellcheck=${false} />
    <datalist id="known">${suggestions.map(({ value }) => html`<option value=${value}></option>`)}</datalist>
  </form>`;
}

/** @param {string} text @param {{ kind: FilterKind, value: string }[]} known the rows of the tables @returns {FilterKind} */
function detectFilterKind(text, known) {
  const exact = known.find(({ value }) => value === text);
  if (exact) return exact.kind;
  if (/^(\d+(\.\d+){3}|[\da-f]*(:[\da-f]*){2,})$/i.test(text)) return "address";
  if (/^(Range|Put|DeleteRange|Txn|Watch|Compact|Lease[A-Z]\w+)$/.test(text)) return "method";
  const isPrefix = /[/:]/.test(text) || known.some(({ kind, value }) => kind === "prefix" && value.startsWith(text));
  return isPrefix ? "prefix" : "user";
}

/** @param {pb.Load} load @param {FilterKind} kind */
function getLoadName(load, kind) {
  return kind === "prefix" ? decodeKey(load.prefix) : (load[kind] ?? "");
}

/** @param {{ title: string, of: "calls" | "bytes", response?: pb.TrafficResponse, name: string }} props */
function TrafficChart({ title, of, response, name }) {
  const findings = useFindings().filter(({ user, address, prefix }) => user || address || prefix);
  const notes = findings.slice(0, 1).map(({ since, fault = "" }) => ({ time: toNumber(since), text: fault.replace(/^User |\.$/g, "") }));
  const lines = response?.lines
    ?.filter((line) => (of === "calls" ? isCalls(line) : line.quantity === "BYTES" && !line.member))
    .map(({ chosen, values = [] }) => ({ name: chosen ? name : "all", values, isSelected: Boolean(chosen) }));
  return html`<${Section} title=${title}>
    <${Chart} title=${title} of=${of} lines=${lines} start=${toNumber(response?.start)} step=${response?.step ?? 1} notes=${notes} />
  <//>`;
}

/** @param {{ of: typeof FILTER_KINDS[number], response?: pb.TrafficResponse, empty: string }} props */
function LoadTable({ of: { kind, header, list }, response, empty }) {
  const findings = useFindings();
  /** @param {number} [value] */
  const errors = (value = 0) => (value ? html`<b>${formatRate(value)}</b>` : html`<span class="quiet">0</span>`);
  /** @type {import("../table.js").Column<pb.Load>[]} */
  const columns = [
    {
      header,
      width: 119,
      cell: (load) => (kind === "prefix" ? html`<${Prefix} of=${load.prefix} />` : load[kind] || "(none)"),
      mark: (load) => getLoadSeverity(findings, load),
    },
    { header: "Requests/s", width: 74, isNumeric: true, cell: ({ calls = 0 }) => formatRate(calls) },
    { header: "Bytes/s", width: 67, isNumeric: true, cell: ({ bytes = 0 }) => formatTraffic(bytes) },
    { header: "Errors/s", width: 60, isNumeric: true, cell: (load) => errors(load.errors) },
  ];
  /** @param {pb.Load} load */
  const isSelected = (load) => Boolean(getLoadName(load, kind)) && route.value.params[kind] === getLoadName(load, kind);
  return html`<${Table}
    label="By ${header.toLowerCase()}"
    columns=${columns}
    rows=${response && (response[list] ?? [])}
    empty=${empty}
    id=${(/** @type {pb.Load} */ load) => getLoadName(load, kind)}
    to=${(/** @type {pb.Load} */ load) => getLoadName(load, kind) && buildUrlWithParams({ [kind]: isSelected(load) ? "" : getLoadName(load, kind) })}
    isSelected=${isSelected}
    isSelectable
  />`;
}

/** @param {{ response?: pb.TrafficResponse, name: string }} props */
function SlowestRequests({ response, name }) {
  const calls = response && (response.slowest ?? []);
  const longest = Math.max(0.001, ...(calls ?? []).map(({ seconds = 0 }) => seconds));
  /** @type {import("../table.js").Column<pb.SlowCall>[]} */
  const columns = [
    { header: "At", width: 90, cell: ({ time }) => formatTimeOfDay(toNumber(time)) },
    { header: "Address", width: 84, isWideOnly: true, cell: ({ address }) => address },
    { header: "Method", width: 73, isWideOnly: true, cell: ({ method }) => method },
    {
      header: "Key",
      width: 224,
      cell: ({ key, is_range: isRange }) => (key ? html`<span class="key">${decodeKey(key)}${isRange && " (range)"}</span>` : undefined),
    },
    { header: "Member", width: 75, isWideOnly: true, cell: ({ member }) => member },
    { header: "Duration", width: 82, isNumeric: true, cell: ({ seconds = 0 }) => formatDuration(seconds) },
    {
      header: html`<span class="ends"><span>Steps, from 0</span><span>to ${formatDuration(longest)}</span></span>`,
      width: 324,
      isWideOnly: true,
      cell: ({ steps = [] }) => html`<span class="steps-bar" aria-hidden="true">${steps.map(({ seconds = 0 }) => html`<span style=${{ width: `${(100 * seconds) / longest}%` }}></span>`)}</span>`,
    },
    { header: "Longest step", width: 310, isWideOnly: true, cell: formatLongestStep },
    { header: "Result", width: 150, cell: ({ result = "ok" }) => (result === "ok" ? html`<span class="quiet">ok</span>` : html`<b>${result.split(/(?=[A-Z])/).map((word) => html`${word}<wbr />`)}</b>`) },
  ];
  return html`<${Section} title="Slowest requests" note=${name && `filtered by ${name}`}>
    <${Table}
      label="Slowest requests"
      columns=${columns}
      rows=${calls}
      empty="No slow requests."
      id=${(/** @type {pb.SlowCall} */ { time, address, key, seconds }) => `${time} ${address} ${key} ${seconds}`}
    />
  <//>`;
}

/** @param {pb.SlowCall} call */
function formatLongestStep({ steps = [] }) {
  const longest = steps.toSorted((a, b) => (b.seconds ?? 0) - (a.seconds ?? 0))[0];
  const { name = "", seconds = 0 } = longest ?? {};
  return longest && `${name.charAt(0).toUpperCase()}${name.slice(1)}, ${formatDuration(seconds)}`;
}
