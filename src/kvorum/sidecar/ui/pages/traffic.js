// Traffic by user, address, method and prefix, and the slowest requests.

import { useAnswer } from "../asking.js";
import { Chart } from "../chart.js";
import { loadMark, useFindings } from "../findings.js";
import { Part, html } from "../kit.js";
import { Refused } from "../refused.js";
import { changed, go, route } from "../route.js";
import { SpanChoice, chosenSpan } from "../span.js";
import { Table } from "../table.js";
import { bytes as inBase64, duration, number, rate, second, text, traffic } from "../words.js";

/** Seconds between two requests. */
const EVERY = 5;
const ROWS = 10;

/** @typedef {"user" | "address" | "method" | "prefix"} Kind */
/** @type {{ kind: Kind, head: string, list: "users" | "addresses" | "methods" | "prefixes" }[]} */
const KINDS = [
  { kind: "user", head: "User", list: "users" },
  { kind: "address", head: "Address", list: "addresses" },
  { kind: "method", head: "Method", list: "methods" },
  { kind: "prefix", head: "Prefix", list: "prefixes" },
];

export function Page() {
  const { seconds, until } = chosenSpan("range", "1h");
  const { params } = route.value;
  const filters = KINDS.filter(({ kind }) => params[kind]);
  const chosen = Object.fromEntries(
    filters.map(({ kind }) => [kind, kind === "prefix" ? inBase64(params[kind] ?? "") : params[kind]]),
  );
  const request = { range: String(seconds), limit: String(ROWS), ...(until && { until: String(until) }), ...chosen };
  const state = useAnswer("insight/traffic", request, until ? Infinity : EVERY);
  const name = filters.map(({ kind }) => params[kind]).join(", ");
  return html`
    <div class="tools">
      ${filters.map(
        ({ kind, head }) =>
          html`<a class="chip" href=${changed({ [kind]: "" })} aria-label="${head} ${params[kind]}: remove this filter">${head} ${params[kind]} <span aria-hidden="true">×</span></a>`,
      )}
      <${NewFilter} answer=${state.answer} />
      <${Sum} answer=${state.answer} isFiltered=${filters.length > 0} />
      <${SpanChoice} parameter="range" usual="1h" names=${["15m", "1h", "6h"]} />
    </div>
    <${Refused} state=${state}>
      <div class="two">
        <${Quantity} title="Requests per second" of="calls" answer=${state.answer} name=${name} />
        <${Quantity} title="Bytes per second" of="bytes" answer=${state.answer} name=${name} />
      </div>
      <div class="four">${KINDS.map((each) => html`<${Loads} key=${each.kind} of=${each} answer=${state.answer} />`)}</div>
      <${Slowest} answer=${state.answer} name=${name} />
    <//>
  `;
}

/** "2,512 of 3,160 requests per second" @param {{ answer?: pb.TrafficResponse, isFiltered: boolean }} props */
function Sum({ answer, isFiltered }) {
  /** @param {boolean} chosen */
  const last = (chosen) =>
    answer?.lines?.find((line) => isCalls(line) && Boolean(line.chosen) === chosen)?.values?.findLast((value) => value >= 0);
  const all = last(false);
  const part = last(true);
  if (all === undefined) return null;
  return html`<span class="quiet">${isFiltered && part !== undefined && `${rate(part)} of `}${rate(all)} requests per second</span>`;
}

/** @param {pb.Line} line */
function isCalls({ quantity = "CALLS", member }) {
  return quantity === "CALLS" && !member;
}

/**
 * One field for all filters. It detects the kind of filter from the text.
 * @param {{ answer?: pb.TrafficResponse }} props
 */
function NewFilter({ answer = {} }) {
  const known = KINDS.flatMap(({ kind, list }) => (answer[list] ?? []).map((load) => ({ kind, value: nameOf(load, kind) })));
  /** @param {SubmitEvent} event */
  const add = (event) => {
    event.preventDefault();
    const form = /** @type {HTMLFormElement} */ (event.target);
    const value = String(new FormData(form).get("filter")).trim();
    if (!value) return;
    form.reset();
    const isAddress = /^[\da-f]*[.:][\da-f.:]+$/i.test(value);
    const kind = known.find((each) => each.value === value)?.kind ?? (value.startsWith("/") ? "prefix" : isAddress ? "address" : "user");
    go(changed({ [kind]: value }));
  };
  return html`<form onSubmit=${add}>
    <input type="search" name="filter" data-search list="known" placeholder="Add a filter" aria-label="Add a filter: a user, an address, a method or a prefix" autocomplete="off" spellcheck=${false} />
    <datalist id="known">${known.map(({ value }) => html`<option value=${value}></option>`)}</datalist>
  </form>`;
}

/** @param {pb.Load} load @param {Kind} kind */
function nameOf(load, kind) {
  return kind === "prefix" ? text(load.prefix) : (load[kind] ?? "");
}

/** @param {{ title: string, of: "calls" | "bytes", answer?: pb.TrafficResponse, name: string }} props */
function Quantity({ title, of, answer, name }) {
  const findings = useFindings().filter(({ user, address, prefix }) => user || address || prefix);
  const notes = findings.slice(0, 1).map(({ since, fault = "" }) => ({ time: number(since), text: fault.replace(/^User |\.$/g, "") }));
  const lines = answer?.lines
    ?.filter((line) => (of === "calls" ? isCalls(line) : line.quantity === "BYTES" && !line.member))
    .map(({ chosen, values = [] }) => ({ name: chosen ? name : "all", values, isChosen: Boolean(chosen) }));
  return html`<${Part} title=${title}>
    <${Chart} title=${title} of=${of} lines=${lines} start=${number(answer?.start)} step=${answer?.step ?? 1} notes=${notes} />
  <//>`;
}

/** @param {{ of: typeof KINDS[number], answer?: pb.TrafficResponse }} props */
function Loads({ of: { kind, head, list }, answer }) {
  const findings = useFindings();
  /** @param {number} [value] */
  const errors = (value = 0) => (value ? html`<b>${rate(value)}</b>` : html`<span class="quiet">0</span>`);
  /** @type {import("../table.js").Column<pb.Load>[]} */
  const columns = [
    {
      head,
      width: 119,
      cell: (load) => html`<span class=${kind === "prefix" ? "key" : ""}>${nameOf(load, kind) || (kind === "prefix" ? "all keys" : "(none)")}</span>`,
      mark: (load) => loadMark(findings, load),
    },
    { head: "Requests/s", width: 74, isFigure: true, cell: ({ calls = 0 }) => rate(calls) },
    { head: "Bytes/s", width: 67, isFigure: true, cell: ({ bytes = 0 }) => traffic(bytes) },
    { head: "Errors/s", width: 60, isFigure: true, cell: (load) => errors(load.errors) },
  ];
  /** @param {pb.Load} load */
  const isChosen = (load) => Boolean(nameOf(load, kind)) && route.value.params[kind] === nameOf(load, kind);
  return html`<${Table}
    label="By ${head.toLowerCase()}"
    columns=${columns}
    rows=${answer && (answer[list] ?? [])}
    empty="No requests."
    id=${(/** @type {pb.Load} */ load) => nameOf(load, kind)}
    to=${(/** @type {pb.Load} */ load) => nameOf(load, kind) && changed({ [kind]: isChosen(load) ? "" : nameOf(load, kind) })}
    isChosen=${isChosen}
    isPicked
  />`;
}

/** @param {{ answer?: pb.TrafficResponse, name: string }} props */
function Slowest({ answer, name }) {
  const calls = answer && (answer.slowest ?? []);
  const longest = Math.max(0.001, ...(calls ?? []).map(({ seconds = 0 }) => seconds));
  /** @type {import("../table.js").Column<pb.SlowCall>[]} */
  const columns = [
    { head: "At", width: 90, narrow: 66, cell: ({ time }) => second(number(time)) },
    { head: "Address", width: 84, isWide: true, cell: ({ address }) => address },
    { head: "Method", width: 73, isWide: true, cell: ({ method }) => method },
    {
      head: "Key",
      width: 224,
      narrow: 150,
      cell: ({ key, is_range: isRange }) => (key ? html`<span class="key">${text(key)}${isRange && " (range)"}</span>` : undefined),
    },
    { head: "Member", width: 75, isWide: true, cell: ({ member }) => member },
    { head: "Duration", width: 82, narrow: 66, isFigure: true, cell: ({ seconds = 0 }) => duration(seconds) },
    {
      head: html`<span class="ends"><span>Steps, from 0</span><span>to ${duration(longest)}</span></span>`,
      width: 324,
      isWide: true,
      cell: ({ steps = [] }) => html`<span class="steps-bar" aria-hidden="true">${steps.map(({ seconds = 0 }) => html`<span style=${{ width: `${(100 * seconds) / longest}%` }}></span>`)}</span>`,
    },
    { head: "Longest step", width: 310, isWide: true, cell: longestStep },
    { head: "Result", width: 98, narrow: 76, isFigure: true, cell: ({ result = "ok" }) => (result === "ok" ? html`<span class="quiet">ok</span>` : html`<b>${result}</b>`) },
  ];
  return html`<${Part} title="Slowest requests" note=${name && `filtered by ${name}`}>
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
function longestStep({ steps = [] }) {
  const longest = steps.toSorted((one, other) => (other.seconds ?? 0) - (one.seconds ?? 0))[0];
  const { name = "", seconds = 0 } = longest ?? {};
  return longest && `${name.charAt(0).toUpperCase()}${name.slice(1)}, ${duration(seconds)}`;
}
