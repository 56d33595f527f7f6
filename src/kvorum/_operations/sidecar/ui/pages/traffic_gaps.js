// What a response about traffic lacks, although the members have responded.

import { html } from "../components.js";
import { Unknown } from "../data_state.js";
import { formatList, formatTimeOfDay, toNumber } from "../format.js";

/** Members that start together can still begin one step apart. */
const MAX_STEPS_APART = 1;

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
