// A list of events.

import { SeverityIcon, Time, html } from "./components.js";
import { toNumber } from "./format.js";

/** @param {{ events?: pb.Event[] }} props undefined while loading */
export function EventList({ events }) {
  return html`<ol class="events">
    ${events?.map(
      ({ time, severity = "SOUND", text: description }) =>
        html`<li>
          <${Time} at=${toNumber(time)} />${severity === "SOUND" ? html`<span></span>` : html`<${SeverityIcon} severity=${severity} />`}<span>${description}</span>
        </li>`,
    )}
    ${!events?.length && html`<li class="quiet nothing">${events ? "No changes." : "–"}</li>`}
  </ol>`;
}
