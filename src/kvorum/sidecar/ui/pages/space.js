// What fills the database, what grows, and how to free space.

import { useQuery } from "../queries.js";
import { useDiagnosis } from "../findings.js";
import { AdviceText, ChoiceLinks, Command, GrowthBars, Prefix, Section, html } from "../components.js";
import { DataState } from "../data_state.js";
import { buildUrl, buildUrlWithParams, route } from "../route.js";
import { Table } from "../table.js";
import { decodeKey, formatAge, formatCount, formatGrowth, formatPercent, formatSize, toNumber } from "../format.js";

const POLL_INTERVAL_SECONDS = 6;
const MAX_ROWS = "50";

/**
 * @typedef {object} UsageCategory
 * @property {string} name
 * @property {string} kind a CSS class, for its color
 * @property {number} [bytes] undefined while the keys are counted for the first time
 * @property {string} [how]
 * @property {string} [command]
 */

export function Page() {
  const bySize = route.value.params["sort"] !== "growth";
  const state = useQuery("insight/space", { limit: MAX_ROWS, by_growth: !bySize }, POLL_INTERVAL_SECONDS);
  const { response } = state;
  return html`<${DataState} state=${state}><${SpaceUsage} response=${response} /><${AutopilotStatus} /><${PrefixTable} response=${response} bySize=${bySize} /><//>`;
}

function AutopilotStatus() {
  const status = useDiagnosis().response?.autopilot;
  if (!status) return null;
  const link = html`<a href=${buildUrl("events", { kind: "autopilot" })}>Show actions</a>`;
  return html`<${Section} title="Autopilot" more=${link}><p><${AdviceText} text=${status} /></p><//>`;
}

/** @param {{ response?: pb.SpaceResponse }} props */
function SpaceUsage({ response = {} }) {
  const spaceFact = useDiagnosis().response?.facts?.find(({ question }) => question === "SPACE");
  const { live, history, free, quota, growth: dailyGrowth, full_in: secondsUntilFull } = response;
  const [liveBytes, historyBytes, freeBytes, quotaBytes] = [live, history, free, quota].map(toNumber);
  const used = (liveBytes ?? 0) + (historyBytes ?? 0) + (freeBytes ?? 0);
  const retention = response.retentions?.[0];
  /** @param {number} [bytes] */
  const ifCounted = (bytes = 0) => (response.counted === undefined ? undefined : bytes);
  /** @type {UsageCategory[]} */
  const parts = [
    { name: "Live keys", kind: "live", bytes: ifCounted(liveBytes), how: "Delete keys" },
    {
      name: "History",
      kind: "history",
      bytes: ifCounted(historyBytes),
      how: retention && `Keep ${formatAge(toNumber(retention.seconds))} (−${formatSize(toNumber(retention.freed))})`,
      command: retention && `kvorumctl compaction ${retention.revision}`,
    },
    { name: "Free pages", kind: "free", bytes: freeBytes ?? 0, how: "Defragment", command: "kvorumctl defrag --cluster" },
    { name: "Available", kind: "left", bytes: ifCounted(Math.max(0, (quotaBytes ?? 0) - used)) },
  ];
  /** @type {import("../table.js").Column<UsageCategory>[]} */
  const columns = [
    { header: "Part", width: 110, cell: ({ name, kind }) => html`<span class="swatch ${kind}"></span>${name}` },
    { header: "Size", width: 80, isNumeric: true, cell: ({ bytes }) => (bytes === undefined ? undefined : formatSize(bytes)) },
    { header: "How to free it", width: 220, cell: ({ how }) => how ?? "" },
    { header: html`<span class="unseen">Command</span>`, width: 502, isWideOnly: true, cell: ({ command }) => (command ? html`<${Command} text=${command} />` : "") },
  ];
  const title = spaceFact?.answer ?? (secondsUntilFull === undefined ? "Space" : `Full in ${formatAge(secondsUntilFull)}`);
  const note = quota && `${response.counted ? `${response.estimated ? "About " : ""}${formatSize(used)} of ` : ""}${formatSize(toNumber(quota)).replace(".0", "")}${dailyGrowth === undefined ? "" : `, ${formatGrowth(dailyGrowth)} per day`}`;
  return html`<${Section} title=${title} note=${note}>
    <div class="filling" aria-hidden="true">
      ${parts.map(({ kind, bytes = 0 }) => html`<span class=${kind} style=${{ width: `${(100 * bytes) / Math.max(1, quotaBytes ?? 0, used)}%` }}></span>`)}
    </div>
    <${Table} label="What fills the database" columns=${columns} rows=${quota ? parts : undefined} placeholderRows=${4} id=${(/** @type {UsageCategory} */ { name }) => name} />
  <//>`;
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
  // The growth of the total can be based on a shorter time, so that it warns early enough.
  const note = response?.estimated ? "Estimated; growth as in the last hour" : "Growth as in the last hour";
  return html`<${Section} title="By prefix" note=${note} more=${sorts}>
    <${Table}
      label="By prefix"
      columns=${columns}
      rows=${response && (response.prefixes ?? [])}
      placeholderRows=${8}
      empty=${response?.counted ? "There are no keys yet." : "Counting the keys. This can take a few minutes."}
      id=${(/** @type {pb.PrefixSize} */ { prefix }) => prefix ?? ""}
      to=${(/** @type {pb.PrefixSize} */ { prefix }) => buildUrl("keys", { below: decodeKey(prefix) })}
    />
  <//>`;
}
