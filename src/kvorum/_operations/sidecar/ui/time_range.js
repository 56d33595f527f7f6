// The time range that a page shows. It is part of the page's address, so that links keep it.

import { clock } from "./queries.js";
import { ChoiceLinks, html } from "./components.js";
import { Unknown } from "./data_state.js";
import { buildUrlWithParams, route } from "./route.js";
import { useDiagnosis } from "./findings.js";
import { formatShortTime, toNumber } from "./format.js";

/** @typedef {{ name: string, text: string, seconds: number }} TimeRange */

/** @type {Record<string, TimeRange>} */
const TIME_RANGES = {
  "15m": { name: "15m", text: "15 min", seconds: 900 },
  "1h": { name: "1h", text: "1 h", seconds: 3600 },
  "3h": { name: "3h", text: "3 h", seconds: 3 * 3600 },
  "6h": { name: "6h", text: "6 h", seconds: 6 * 3600 },
  "24h": { name: "24h", text: "24 h", seconds: 24 * 3600 },
};

/**
 * Return the time range in the address.
 * @param {string} parameter `range` or `since`
 * @param {string} defaultRange a name of TIME_RANGES
 * @returns {TimeRange & { until?: number }} `until` is in milliseconds, and absent if the range ends now
 */
export function getSelectedTimeRange(parameter, defaultRange) {
  const { [parameter]: name = defaultRange } = route.value.params;
  const range = /** @type {TimeRange} */ (TIME_RANGES[Object.hasOwn(TIME_RANGES, name) ? name : defaultRange]);
  return { ...range, until: parseUntil() };
}

/** Milliseconds by which a link from another member may be ahead of this member's clock. */
const MAX_CLOCK_DIFFERENCE_MS = 60_000;

/** Return `until` from the address, unless it is not a time in the past. Times since 2001 have 13 digits. */
function parseUntil() {
  const text = route.value.params["until"] ?? "";
  return /^[1-9]\d{12}$/.test(text) && Number(text) <= clock.peek() + MAX_CLOCK_DIFFERENCE_MS ? Number(text) : undefined;
}

/** Says so if the page ignores the time in its address. */
export function InvalidTimeNotice() {
  if (!route.value.params["until"] || parseUntil()) return null;
  return html`<${Unknown}>The address does not name a time in the past, so this page shows the present.<//>`;
}

/** The ranges for a new cluster, in seconds. There are only two, because each change of the range reloads the charts. */
const SHORT_RANGES_SECONDS = [300, 900];

/**
 * Shorten a range if no member has run for that long. Members keep their traffic only in memory, so no data is left
 * out, and a shorter range has finer steps.
 * @param {number} seconds
 */
export function useFittedRange(seconds) {
  const { response, at = 0 } = useDiagnosis();
  const uptimes = (response?.members ?? []).flatMap(({ started }) => (started ? [(at - toNumber(started)) / 1000] : []));
  if (!uptimes.length) return seconds;
  return Math.min(seconds, ...SHORT_RANGES_SECONDS.filter((range) => range > Math.max(...uptimes)));
}

/**
 * Lets the user choose a time range, and pause updates.
 * @param {{ parameter: string, defaultRange: string, names: string[] }} props
 */
export function TimeRangePicker({ parameter, defaultRange, names }) {
  const { name, until } = getSelectedTimeRange(parameter, defaultRange);
  const choices = names.flatMap((item) => {
    const range = TIME_RANGES[item];
    return range ? [{ ...range, to: buildUrlWithParams({ [parameter]: item === defaultRange ? "" : item }) }] : [];
  });
  return html`<span class="span">
    ${until
      ? html`<a class="chip" href=${buildUrlWithParams({ until: "" })} aria-label="Until ${formatShortTime(until, clock.peek())}: resume updates">Until ${formatShortTime(until, clock.peek())} <span aria-hidden="true">×</span></a>`
      : html`<a class="button" href=${buildUrlWithParams({ until: Math.floor(clock.value / 1000) * 1000 })} title="Stop updating the page, so that you can examine or share this moment">Pause</a>`}
    <${ChoiceLinks} label="Time range" chosen=${name} choices=${choices} />
  </span>`;
}
