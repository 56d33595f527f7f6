// What fills the database, what grows, and how to free space.

import { clock, useQuery } from "../queries.js";
import { useDiagnosis, useFindings, useIsDiagnosisOld } from "../findings.js";
import { commands } from "../commands.js";
import { AdviceText, ChoiceLinks, Command, GrowthBars, Prefix, Section, SeverityIcon, html } from "../components.js";
import { DataState, OutOfDate, Unknown } from "../data_state.js";
import { buildUrl, buildUrlWithParams, route } from "../route.js";
import { Table } from "../table.js";
import { decodeKey, formatAge, formatCount, formatGrowth, formatPercent, formatSize, toNumber } from "../format.js";

const POLL_INTERVAL_SECONDS = 6;
const MAX_ROWS = 50;
const HOUR_SECONDS = 3600;

/**
 * @typedef {object} UsageCategory
 * @property {string} name
 * @property {string} kind a CSS class, for its color
 * @property {number} [bytes] undefined while the keys are counted for the first time
 * @property {string} [contents]
 */

export function Page() {
  const bySize = route.value.params["sort"] !== "growth";
  const state = useQuery("insight/space", { limit: String(MAX_ROWS), by_growth: !bySize }, POLL_INTERVAL_SECONDS);
  const { response } = state;
  return html`<${SpaceFindings} />
    <${DataState} state=${state}>
      <${SpaceUsage} response=${response} /><${WaysToFreeSpace} response=${response} /><${AutopilotStatus} /><${PrefixTable} response=${response} bySize=${bySize} />
    <//>`;
}

/** Only the findings know whether writes are refused, and which step comes next. */
function SpaceFindings() {
  const state = useDiagnosis();
  const findings = useFindings().filter(({ link, rule }) => link === "#/space" || rule === "stray-alarm");
  if (!findings.length) return null;
  return html`<${Section} title="Do now">
    <${OutOfDate} state=${state} />
    <ul class="steps">
      ${findings.map(
        ({ severity, fault, figures, command, on }) => html`<li>
          <span><${SeverityIcon} severity=${severity} /> <b>${fault}</b> <${AdviceText} text=${figures} on=${command ? undefined : on} /></span>
          ${command && html`<${Command} text=${command} on=${on} />`}
        </li>`,
      )}
    </ul>
  <//>`;
}

/** @param {{ response?: pb.SpaceResponse }} props */
function WaysToFreeSpace({ response }) {
  if (!response) return null;
  return html`<${Section} title="How to free space">
    <ul class="steps">
      ${response.retentions?.map((retention) => html`<${CompactionStep} retention=${retention} />`)}
      <li>
        <span><b>Defragment.</b> The free pages count toward the quota until then.</span>
        <${Command} text=${commands.defragment()} />
      </li>
    </ul>
  <//>`;
}

/** @param {{ retention: pb.Retention }} props */
function CompactionStep({ retention: { seconds, freed = "0", revision = "" } }) {
  const action = toNumber(seconds) ? `Keep ${formatAge(toNumber(seconds))} of history.` : "Delete all history.";
  return html`<li>
    <span><b>${action}</b> This turns ${formatSize(freed)} into free pages, and cannot be undone.</span>
    <${Command} text=${commands.compact(revision)} />
  </li>`;
}

function AutopilotStatus() {
  const state = useDiagnosis();
  const status = state.response?.autopilot;
  if (!status) return null;
  const link = html`<a href=${buildUrl("events", { kind: "autopilot" })}>Show actions</a>`;
  return html`<${Section} title="Autopilot" more=${link}><${OutOfDate} state=${state} /><p><${AdviceText} text=${status} /></p><//>`;
}

/** @param {pb.SpaceResponse} response @returns {UsageCategory[]} */
function listCategories(response) {
  const [live = 0, history = 0, free = 0, size = 0, quota = 0] = [response.live, response.history, response.free, response.size, response.quota].map(toNumber);
  /** @param {number} bytes */
  const ifCounted = (bytes) => (response.counted === undefined ? undefined : bytes);
  return [
    { name: "Live keys", kind: "live", bytes: ifCounted(live), contents: "Current values. A deletion turns them into history" },
    { name: "History", kind: "history", bytes: ifCounted(history), contents: "Earlier values and deletions" },
    { name: "Overhead", kind: "overhead", bytes: ifCounted(Math.max(0, size - live - history - free)), contents: "Partly filled pages, leases and users" },
    { name: "Free pages", kind: "free", bytes: free, contents: "Unused parts of the file" },
    ...(quota ? [{ name: "Available", kind: "left", bytes: Math.max(0, quota - size) }] : []),
  ];
}

/** "4.9 GiB of 8 GiB, +78 MiB per day" @param {pb.SpaceResponse} response */
function summarizeUsage({ size = "0", quota, growth, estimated }) {
  const used = `${formatSize(size)} ${quota ? `of ${formatSize(quota).replace(".0", "")}` : "without a quota"}`;
  return `${used}${growth === undefined ? "" : `, ${formatGrowth(growth)} per day`}${estimated ? ". The parts are estimated" : ""}`;
}

/** @param {{ response?: pb.SpaceResponse }} props */
function SpaceUsage({ response }) {
  const spaceFact = useDiagnosis().response?.facts?.find(({ question }) => question === "SPACE");
  // The figures beside the title come from another query, and an old title could contradict them.
  const isOld = useIsDiagnosisOld();
  const title = isOld ? "Space (the forecast is out of date)" : (spaceFact?.answer ?? "Space");
  const parts = response && listCategories(response);
  const total = Math.max(1, toNumber(response?.quota), toNumber(response?.size));
  /** @type {import("../table.js").Column<UsageCategory>[]} */
  const columns = [
    { header: "Part", width: 110, cell: ({ name, kind }) => html`<span class="nowrap"><span class="swatch ${kind}"></span>${name}</span>` },
    { header: "Size", width: 80, isNumeric: true, cell: ({ bytes }) => (bytes === undefined ? undefined : formatSize(bytes)) },
    { header: "Contents", width: 722, cell: ({ contents }) => contents ?? "" },
  ];
  return html`<${Section} title=${title} note=${response && summarizeUsage(response)}>
    <div class="filling" aria-hidden="true">
      ${parts?.map(({ kind, bytes = 0 }) => html`<span class=${kind} style=${{ width: `${(100 * bytes) / total}%` }}></span>`)}
    </div>
    <${Table} label="What fills the database" columns=${columns} rows=${parts} placeholderRows=${5} id=${(/** @type {UsageCategory} */ { name }) => name} />
  <//>`;
}

/** Say what the rows by prefix are based on. @param {pb.SpaceResponse} response */
function describePrefixes(response) {
  const { prefixes = [], estimated } = response;
  const notes = [
    prefixes.length >= MAX_ROWS && `Only the first ${MAX_ROWS} are shown.`,
    estimated && "Sizes are estimated, and new keys may be missing until the next count.",
    describeGrowth(response),
  ];
  return notes.filter(Boolean).join(" ");
}

/** @param {pb.SpaceResponse} response */
function describeGrowth({ growth, since }) {
  if (growth === undefined) return "Growth is known after 10 minutes.";
  const recordedSeconds = (clock.peek() - toNumber(since)) / 1000;
  if (recordedSeconds < HOUR_SECONDS) return `Growth is a forecast from only ${formatAge(recordedSeconds)} of data.`;
  return "Each prefix's share of the growth is from the last hour.";
}

/** @param {{ response?: pb.SpaceResponse, bySize: boolean }} props */
function PrefixTable({ response, bySize }) {
  /** @param {pb.PrefixSize} prefix */
  const totalSize = ({ live, history }) => toNumber(live) + toNumber(history);
  /** @type {import("../table.js").Column<pb.PrefixSize>[]} */
  const columns = [
    { header: "Prefix", width: 420, cell: ({ prefix }) => html`<${Prefix} of=${prefix} />` },
    { header: "Keys", width: 110, isNumeric: true, isWideOnly: true, cell: ({ keys }) => formatCount(toNumber(keys)) },
    { header: "Size", width: 110, isNumeric: true, cell: (row) => formatSize(totalSize(row)) },
    { header: "History", width: 110, isNumeric: true, cell: (row) => formatPercent(toNumber(row.history), totalSize(row)) },
    {
      header: "Per day",
      width: 162,
      isNumeric: true,
      cell: ({ growth: dailyGrowth }) => (dailyGrowth === undefined ? undefined : formatGrowth(dailyGrowth)),
      before: ({ growth_history: hours }) => hours && html`<${GrowthBars} values=${hours} />`,
      textWidthPx: 62,
    },
  ];
  const sorts = html`<${ChoiceLinks}
    label="Sort by"
    chosen=${bySize ? "size" : "growth"}
    choices=${[
      { name: "size", text: "Size", to: buildUrlWithParams({ sort: "" }) },
      { name: "growth", text: "Growth", to: buildUrlWithParams({ sort: "growth" }) },
    ]}
  />`;
  if (response && bySize && !response.prefixes && toNumber(response.live)) {
    return html`<${Section} title="By prefix"><${Unknown}>Only users with the role root can see the prefixes.<//><//>`;
  }
  const noRows = toNumber(response?.live) ? "No growing prefix is known." : "There are no keys yet.";
  return html`<${Section} title="By prefix" note=${response && describePrefixes(response)} more=${sorts}>
    <${Table}
      label="By prefix"
      columns=${columns}
      rows=${response && (response.prefixes ?? [])}
      placeholderRows=${8}
      empty=${response?.counted ? noRows : "Counting the keys. This can take a few minutes."}
      id=${(/** @type {pb.PrefixSize} */ { prefix }) => prefix ?? ""}
      to=${(/** @type {pb.PrefixSize} */ { prefix }) => buildUrl("keys", { below: decodeKey(prefix) })}
    />
  <//>`;
}
