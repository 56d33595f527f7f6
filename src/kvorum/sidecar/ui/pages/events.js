// Recent events.

import { useMemo, useState } from "preact/hooks";

import { clock, useQuery } from "../queries.js";
import { EventList } from "../events.js";
import { commands } from "../commands.js";
import { ChoiceLinks, Command, html } from "../components.js";
import { DataState } from "../data_state.js";
import { buildUrlWithParams, route } from "../route.js";
import { TimeRangePicker, getSelectedTimeRange } from "../time_range.js";
import { toNumber } from "../format.js";

const POLL_INTERVAL_SECONDS = 5;
/** Number of events to show at first. */
const INITIAL_EVENT_COUNT = 200;
const MAX_EVENTS = "1000";
const KINDS = { "": "All", members: "Members", keys: "Keys", users: "Users", space: "Space", traffic: "Traffic", backups: "Backups", autopilot: "Autopilot" };

export function Page() {
  const { name, text, seconds, until } = getSelectedTimeRange("since", "3h");
  const [searchText, setSearchText] = useState("");
  const [showsAll, setShowsAll] = useState(false);
  // The query stays the same as time passes. Events that have become too old are removed below.
  const since = useMemo(() => Math.floor((until ?? clock.peek()) / 1000 - seconds) * 1000, [seconds, until]);
  const state = useQuery(
    "insight/events",
    { since: String(since), limit: MAX_EVENTS, ...(until && { until: String(until) }) },
    until ? Infinity : POLL_INTERVAL_SECONDS,
  );
  const kind = route.value.params["kind"] ?? "";
  const oldest = (until ?? state.at ?? 0) - seconds * 1000;
  const matches = state.response?.events?.filter(
    (event) =>
      toNumber(event.time) >= oldest &&
      (!kind || (event.kind ?? "MEMBERS").toLowerCase() === kind) &&
      (event.text ?? "").toLowerCase().includes(searchText.toLowerCase()),
  ) ?? [];
  const visible = showsAll ? matches : matches.slice(0, INITIAL_EVENT_COUNT);
  const offlineMembers = state.response?.silent ?? [];
  return html`
    <div class="tools">
      <${ChoiceLinks}
        label="Kind"
        chosen=${kind}
        choices=${Object.entries(KINDS).map(([item, title]) => ({ name: item, text: title, to: buildUrlWithParams({ kind: item }) }))}
      />
      <input
        type="search"
        data-search
        placeholder="Search events"
        aria-label="Search these events"
        onInput=${(/** @type {InputEvent} */ event) => setSearchText(/** @type {HTMLInputElement} */ (event.target).value)}
      />
      <span class="quiet">${state.response && `${matches.length} in ${until ? "" : "the last "}${text}`}</span>
      <${TimeRangePicker} parameter="since" defaultRange="3h" names=${["1h", "3h", "24h"]} />
    </div>
    <${DataState} state=${state}>
      <${EventList} events=${state.response && visible} />
      ${matches.length > visible.length && html`<p><button type="button" class="button" onClick=${() => setShowsAll(true)}>${matches.length - visible.length} more</button></p>`}
      ${offlineMembers.length > 0 && html`<p class="quiet">No events from ${offlineMembers.map(({ name: who, reason }) => `${who} (${reason})`).join(", ")}.</p>`}
    <//>
    <p class="part"><${Command} text=${commands.listEvents(name)} /></p>
  `;
}
