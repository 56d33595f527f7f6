// A list of events.

import { clock } from "./queries.js";
import { SeverityIcon, Time, html } from "./components.js";
import { Unknown } from "./data_state.js";
import { formatList, formatShortTime, toNumber } from "./format.js";

/** @param {{ events?: pb.Event[], empty?: string }} props `events` is undefined while loading */
export function EventList({ events, empty = "No changes." }) {
  return html`<ol class="events">
    ${events?.map(
      ({ time, severity = "SOUND", text: description }) =>
        html`<li>
          <${Time} at=${toNumber(time)} />${severity === "SOUND" ? html`<span></span>` : html`<${SeverityIcon} severity=${severity} />`}<span>${description}</span>
        </li>`,
    )}
    ${!events?.length && html`<li class="quiet nothing">${events ? empty : "–"}</li>`}
  </ol>`;
}

/**
 * Follows a list of events, and says which ones it cannot have.
 * @param {{ response?: pb.EventsResponse, since: number }} props `since` is when the list should start
 */
export function MissingEvents({ response = {}, since }) {
  const start = toNumber(response.start);
  const gaps = (response.gaps ?? [])
    .filter(({ before }) => toNumber(before) > since)
    .map(({ name, before }) => `${name} before ${formatShortTime(toNumber(before), clock.peek())}`);
  const ofAll = start > since && !response.more && html`Events before <${Time} at=${start} /> are unknown. `;
  const ofSome = gaps.length > 0 && `Events of ${formatList(gaps)} may be missing, such as backups and elections. `;
  return html`${(ofAll || ofSome) && html`<${Unknown}>${ofAll}${ofSome}Members keep them only in memory.<//>`}
    ${response.restricted && html`<p class="refused"><${SeverityIcon} severity="LOCK" /> Only root sees the events about keys, users and backups.</p>`}`;
}
