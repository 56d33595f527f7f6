// The overview: the state of the cluster, what to do, and the evidence, always in the same places.

import { useEffect, useState } from "preact/hooks";

import { clock, silence, useAnswer } from "../asking.js";
import { Chart } from "../chart.js";
import { Events } from "../events.js";
import { loadMark, useDiagnosis, useFindings } from "../findings.js";
import { Command, Mark, Marked, Meter, Part, Prefix, Time, html } from "../kit.js";
import { isSilent, memberAddress, memberColumns, whySilent } from "../members.js";
import { Refused } from "../refused.js";
import { address, changed, route } from "../route.js";
import { Table } from "../table.js";
import { day, growth, isToday, minute, number, rate, second, share, size, text } from "../words.js";
import { ExpiresNext } from "./expires.js";

/** @typedef {import("../kit.js").Severity} Severity */

const HOUR = 3600 * 1000;
/**
 * Seconds between two requests of a query. With four such queries, and the diagnosis every 3 s, the page makes one
 * request per second, and shows every change within 10 s.
 */
const EVERY = 6;
/** Rows of "What to do", which always has the same height. */
const FINDINGS = 3;
/** Lines of "Last hour" and "Earlier today" together. */
const EVENTS = 9;
const ROWS = 5;

export function Page() {
  return html`
    ${!silence.value && html`<${Facts} /><${DoNow} />`}
    <div class="three overview">
      <${Members} /><${Changes} /><${Requests} /><${Times} /><${Senders} /><${Growing} /><${ExpiresNext} rows=${ROWS} every=${EVERY} />
    </div>
  `;
}

function Facts() {
  const { facts = [{}, {}, {}, {}] } = useDiagnosis().answer ?? {};
  return html`<ul class="facts">
    ${facts.map(({ question = "WRITES", severity = "SOUND", answer, detail, detail_severity: also }, index) => {
      const is = answer ? severity : "UNKNOWN";
      const Title = index ? "h2" : "h1";
      return html`<li class="${answer ? question.toLowerCase() : ""} ${is.toLowerCase()}">
        <${Mark} is=${is} large=${index === 0} />
        <div>
          <${Title}>${answer ?? "–"}<//>
          <p class="quiet"><${Marked} is=${also} after>${detail}<//></p>
        </div>
      </li>`;
    })}
  </ul>`;
}

// ---- What to do ----

function DoNow() {
  const { answer, at = 0 } = useDiagnosis();
  const { findings = [], next = [], checks } = answer ?? {};
  const showsAll = route.value.params["findings"] === "all";
  const shown = showsAll ? findings : findings.slice(0, FINDINGS);
  const present = findings.filter(({ ended }) => !ended);
  const more = findings.length - shown.length;
  const spare = Math.max(0, FINDINGS - shown.length - (findings.length ? 0 : 1));
  const later = next.slice(0, spare);
  const empty = answer ? spare - later.length : FINDINGS;
  return html`<${Part}
    title="What to do"
    name="do-now"
    note=${present.length || undefined}
    more=${more > 0 && html`<a href=${changed({ findings: "all" })}>${more} more</a>`}
  >
    <ul class="findings">
      ${shown.map((each) => html`<${Found} key=${`${each.rule} ${each.member} ${each.user}`} finding=${each} />`)}
      ${answer &&
      !findings.length &&
      html`<li class="three">
        <p class="both"><${Mark} is="SOUND" /><span><b>No problems found.</b> ${checks} checks passed.</span><span class="quiet when">at ${minute(at)}</span></p>
      </li>`}
      ${later.map((each) => html`<${Found} key=${`${each.rule} ${each.member}`} finding=${each} />`)}
      ${Array.from({ length: empty }, () => html`<li class="three"><p class="both quiet">${!answer && "–"}</p></li>`)}
    </ul>
    <${Announced} findings=${answer && present} />
  <//>`;
}

/** The text of links to the evidence, by page. @type {Record<string, string>} */
const LINKS = {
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
function Found({ finding }) {
  const { severity = "SOUND", fault, figures, since, ended, first, command, on, link = "", column } = finding;
  const is = ended ? "SOUND" : severity;
  const page = /^#\/(\w+)/.exec(link)?.[1] ?? "";
  const label = column === "certificates" ? "Show certificates" : (LINKS[page] ?? "Show details");
  return html`<li class="three ${ended ? "quiet" : ""}">
    <p class="both">
      <${Mark} is=${is} />
      <span><b>${fault}</b> ${figures}${first && html`<br /><b>First:</b> ${first}`}${ended && " This message will disappear in a minute."}</span>
      ${since && html`<span class="quiet when"><${When} at=${number(ended ?? since)} hasEnded=${Boolean(ended)} /></span>`}
    </p>
    ${!ended && html`<p>${command ? html`<${Command} text=${command} on=${on} />` : link.startsWith("#/") && html`<a href=${link}>${label}</a>`}</p>`}
  </li>`;
}

/** "since 10:31", "on 30 Jan" for the future, or "10:49" for resolved findings. @param {{ at: number, hasEnded: boolean }} props */
function When({ at, hasEnded }) {
  const now = clock.peek();
  if (at > now) return html`${isToday(at, now) ? "at" : "on"} <${Time} at=${at} text=${isToday(at, now) ? minute(at) : day(at, now)} />`;
  return html`${!hasEnded && "since "}<${Time} at=${at} />`;
}

/** Announces new findings to screen readers. @param {{ findings?: pb.Finding[] }} props */
function Announced({ findings }) {
  const [seen, setSeen] = useState(/** @type {string[] | undefined} */ (undefined));
  const [said, setSaid] = useState("");
  const faults = findings?.map(({ fault = "" }) => fault);
  useEffect(() => {
    if (!faults) return;
    const fresh = seen ? faults.filter((fault) => !seen.includes(fault)) : [];
    if (fresh.length) setSaid(fresh.join(" "));
    setSeen(faults);
  }, [faults?.join()]);
  return html`<p class="unseen" role="status">${said}</p>`;
}

// ---- The evidence ----

function Members() {
  const state = useDiagnosis();
  const findings = useFindings();
  const columns = memberColumns(findings, state.at ?? 0);
  const members = state.answer?.members;
  return html`<${Part} title="Members" name="both members">
    <${Refused} state=${state}>
      <div class="scrolls" tabindex=${(members?.length ?? 0) > ROWS ? 0 : undefined}>
        <${Table}
          label="Members"
          columns=${columns}
          rows=${members}
          id=${(/** @type {pb.MemberReport} */ { id, name }) => id ?? name ?? ""}
          to=${memberAddress}
          instead=${(/** @type {pb.MemberReport} */ member) => isSilent(member) && whySilent(member, second)}
        />
      </div>
    <//>
  <//>`;
}

function Changes() {
  const state = useAnswer("insight/events", { limit: "50" }, EVERY);
  const events = state.answer && (state.answer.events ?? []);
  const now = state.at ?? 0;
  const last = (events ?? []).filter(({ time }) => number(time) > now - HOUR);
  const earlier = (events ?? []).filter(({ time }) => number(time) <= now - HOUR && isToday(number(time), now));
  const shown = last.slice(0, EVENTS);
  const rest = earlier.slice(0, Math.max(0, EVENTS - Math.max(1, shown.length)));
  return html`<div class="changes">
    <${Part}
      title="Last hour"
      note=${events && `${last.length || "no"} change${last.length === 1 ? "" : "s"}`}
      more=${html`<a href="#/events">All events</a>`}
    >
      <${Refused} state=${state}><${Events} events=${events && shown} /><//>
    <//>
    ${rest.length > 0 && html`<${Part} title="Earlier today" name="wide"><${Events} events=${rest} /><//>`}
  </div>`;
}

/** The time range of the charts in seconds. */
const RANGE = "3600";
/** The query without a filter. All components share it, so that it is sent only once. */
const ALL = { range: RANGE };

/** The worst finding about a client's traffic, which gets its own line in the chart. */
function useCulprit() {
  return useFindings().find(({ user, address }) => user || address);
}

function Requests() {
  const culprit = useCulprit();
  const { user, address: from } = culprit ?? {};
  const all = useAnswer("insight/traffic", ALL, EVERY);
  const one = useAnswer("insight/traffic", culprit ? { ...ALL, user, address: from } : ALL, culprit ? 2 * EVERY : EVERY);
  const { start, step = 1, lines } = one.answer ?? all.answer ?? {};
  const shown = lines
    ?.filter(({ quantity = "CALLS", member }) => quantity === "CALLS" && !member)
    .map(({ chosen, values = [] }) => ({ name: chosen ? (user ?? from ?? "") : "all", values, is: chosen ? culprit?.severity : undefined }));
  const notes = culprit?.since ? [{ time: number(culprit.since), text: brief(culprit) }] : [];
  return html`<${Part} title="Requests per second">
    <${Refused} state=${all}>
      <${Chart} title="Requests per second" of="calls" lines=${shown} start=${number(start)} step=${step} notes=${notes} />
    <//>
  <//>`;
}

function Times() {
  const state = useAnswer("insight/traffic", ALL, EVERY);
  const findings = useFindings();
  const { start, step = 1, lines } = state.answer ?? {};
  const slow = findings.find(({ member, column = "" }) => member && /^(sync|call|behind|cpu|memory)/.test(column));
  const shown = lines
    ?.filter(({ quantity, member, chosen }) => quantity === "SECONDS" && member && !chosen)
    .map(({ member = "", values = [] }) => ({ name: member, values, is: member === slow?.member ? slow.severity : undefined }));
  const notes = slow?.since ? [{ time: number(slow.since), text: brief(slow) }] : [];
  return html`<${Part} title="Request latency, p99">
    <${Refused} state=${state}>
      <${Chart} title="Request latency, p99" of="seconds" lines=${shown} start=${number(start)} step=${step} notes=${notes} />
    <//>
  <//>`;
}

/** A finding as a label in a chart. @param {pb.Finding} finding */
function brief({ fault = "" }) {
  return fault.replace(/^User |\.$/g, "");
}

function Senders() {
  const state = useAnswer("insight/traffic", ALL, EVERY);
  const findings = useFindings();
  const all = state.answer?.all?.bytes ?? 0;
  /** @type {import("../table.js").Column<pb.Load>[]} */
  const columns = [
    { head: "User", width: 70, narrow: 61, cell: ({ user }) => user || undefined, mark: (load) => loadMark(findings, load) },
    { head: "From", width: 84, narrow: 80, cell: ({ address: from }) => from },
    { head: "Prefix", width: 100, narrow: 94, cell: ({ prefix }) => (prefix ? html`<${Prefix} of=${prefix} />` : undefined) },
    { head: "Requests/s", width: 74, narrow: 72, isFigure: true, cell: ({ calls = 0 }) => rate(calls) },
    {
      head: "Bytes",
      width: 110,
      narrow: 51,
      isFigure: true,
      cell: ({ bytes = 0 }) => share(bytes, all),
      room: 42,
      before: (load) => html`<${Meter} part=${(load.bytes ?? 0) / (all || 1)} is=${loadMark(findings, load)} />`,
    },
  ];
  return html`<${Part} title="Busiest clients" name="small" more=${html`<a href="#/traffic">All traffic</a>`}>
    <${Refused} state=${state}>
      <${Table}
        label="Busiest clients"
        columns=${columns}
        rows=${state.answer && (state.answer.senders ?? []).slice(0, ROWS)}
        expect=${ROWS}
        empty="No requests."
        id=${(/** @type {pb.Load} */ { user, address: from, prefix }) => `${user} ${from} ${prefix}`}
        to=${(/** @type {pb.Load} */ { user, address: from, prefix }) => address("traffic", { user, address: from, prefix: text(prefix) })}
      />
    <//>
  <//>`;
}

function Growing() {
  const state = useAnswer("insight/space", { limit: String(ROWS), by_growth: true }, EVERY);
  /** @param {pb.PrefixSize} prefix */
  const whole = ({ live, history }) => number(live) + number(history);
  /** @type {import("../table.js").Column<pb.PrefixSize>[]} */
  const columns = [
    { head: "Prefix", width: 192, cell: ({ prefix }) => html`<${Prefix} of=${prefix} />` },
    { head: "Size", width: 80, isFigure: true, cell: (row) => size(whole(row)) },
    { head: "History", width: 77, isFigure: true, cell: (row) => share(number(row.history), whole(row)) },
    { head: "Per day", width: 89, isFigure: true, cell: ({ growth: more }) => (more === undefined ? undefined : growth(more)) },
  ];
  return html`<${Part} title="Fastest growth" more=${html`<a href="#/space">All space</a>`}>
    <${Refused} state=${state}>
      <${Table}
        label="Fastest growth"
        columns=${columns}
        rows=${state.answer && (state.answer.prefixes ?? []).slice(0, ROWS)}
        expect=${ROWS}
        empty=${state.answer?.counted ? "There are no keys yet." : "Counting the keys. This can take a few minutes."}
        id=${(/** @type {pb.PrefixSize} */ { prefix }) => prefix ?? ""}
        to=${(/** @type {pb.PrefixSize} */ { prefix }) => address("keys", { below: text(prefix) })}
      />
    <//>
  <//>`;
}

