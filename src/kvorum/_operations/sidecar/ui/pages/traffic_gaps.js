// What a response about traffic lacks, although the members have responded.

import { html } from "../components.js";
import { Unknown } from "../data_state.js";
import { formatList, formatTimeOfDay, toNumber } from "../format.js";

/** Members that start together can still begin one step apart. */
const MAX_STEPS_APART = 1;
/** The last step may have only just begun, and have no value yet. */
const LATEST_STEPS = 2;

/**
 * What an empty table of traffic means. Nothing may have been recorded, for example while the member was too busy.
 * @param {{ response?: pb.TrafficResponse, rpcError?: Error, isLate?: boolean }} state
 * @param {{ isLatest: boolean }} options `isLatest`: the table covers only the end of the charts
 */
export function describeNoRequests({ response, rpcError, isLate }, { isLatest }) {
  const steps = (response?.lines ?? []).flatMap(({ values = [] }) => (isLatest ? values.slice(-LATEST_STEPS) : values));
  if (!steps.some((value) => value >= 0)) return "No data for this time.";
  return rpcError || isLate || response?.silent?.length ? "No requests are known." : "No requests.";
}

/**
 * Names the members whose data starts later than the charts, because they have restarted.
 * @param {{ response?: pb.TrafficResponse }} props
 */
export function TrafficGaps({ response }) {
  const { start, step = 1, lines = [] } = response ?? {};
  const firstSteps = lines
    .filter(({ quantity = "CALLS", member }) => quantity === "CALLS" && member)
    .map(({ member, values = [] }) => ({ member, first: values.findIndex((value) => value >= 0) }))
    .map(({ member, first }) => ({ member, first: first < 0 ? Infinity : first }));
  const earliest = Math.min(...firstSteps.map(({ first }) => first));
  const gaps = firstSteps
    .filter(({ first }) => first > earliest + MAX_STEPS_APART)
    .map(({ member, first }) => (first === Infinity ? `${member}` : `${member} before ${formatTimeOfDay(toNumber(start) + first * step * 1000)}`));
  if (!gaps.length) return null;
  return html`<${Unknown}>The data of ${formatList(gaps)} is missing. Members keep it only in memory.<//>`;
}
