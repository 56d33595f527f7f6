// Recent events.

import { useMemo } from "preact/hooks";

import { clock, useQuery } from "../queries.js";
import { EventList, MissingEvents } from "../events.js";
import { commands } from "../commands.js";
import { ChoiceLinks, Command, Time, html } from "../components.js";
import { CutOff, DataState, Unknown } from "../data_state.js";
import { buildUrlWithParams, navigate, route } from "../route.js";
import { SearchField } from "../search.js";
import { InvalidTimeNotice, TimeRangePicker, getSelectedTimeRange } from "../time_range.js";
import { formatCount, toNumber } from "../format.js";

const POLL_INTERVAL_SECONDS = 5;
/** Number of events to show at first. */
const INITIAL_EVENT_COUNT = 200;
const MAX_EVENTS = "1000";
const KINDS = { "": "All", members: "Members", keys: "Keys", users: "Users", space: "Space", traffic: "Traffic", backups: "Backups", autopilot: "Autopilot" };

export function Page() {
  const { name, text, seconds, until } = getSelectedTimeRange("since", "3h");
  const { kind = "", q: searchText = "", rows } = route.value.params;
  // The query stays the same as time passes. Events that have become too old are removed below.
  const since = useMemo(() => Math.floor((until ?? clock.peek()) / 1000 - seconds) * 1000, [seconds, until]);
  const state = useQuery(
    "insight/events",
    { since: String(since), limit: MAX_EVENTS, ...(until && { until: String(until) }) },
    until ? Infinity : POLL_INTERVAL_SECONDS,
  );
  const oldest = (until ?? state.at ?? 0) - seconds * 1000;
  const matches = state.response?.events?.filter(
    (event) =>
      toNumber(event.time) >= oldest &&
      (!kind || (event.kind ?? "MEMBERS").toLowerCase() === kind) &&
      (event.text ?? "").toLowerCase().includes(searchText.toLowerCase()),
  ) ?? [];
  const visible = rows === "all" ? matches : matches.slice(0, INITIAL_EVENT_COUNT);
  const lastLoaded = toNumber(state.response?.events?.at(-1)?.time);
  const hasOlder = Boolean(state.response?.more) && lastLoaded >= oldest;
  return html`
    <div class="tools">
      <${ChoiceLinks}
        label="Kind"
        chosen=${kind}
        choices=${Object.entries(KINDS).map(([item, title]) => ({ name: item, text: title, to: buildUrlWithParams({ kind: item }) }))}
      />
      <${SearchField} label="Search events" text=${searchText} onText=${(/** @type {string} */ q) => navigate(buildUrlWithParams({ q }), { replace: true })} />
      <span class="quiet">${state.response && `${hasOlder ? "at least " : ""}${formatCount(matches.length)} in ${until ? "" : "the last "}${text}`}</span>
      <${TimeRangePicker} parameter="since" defaultRange="3h" names=${["1h", "3h", "24h"]} />
    </div>
    <${InvalidTimeNotice} />
    <${DataState} state=${state}>
      <${EventList} events=${state.response && visible} empty=${kind || searchText ? "No events match." : undefined} />
      <${CutOff} shown=${visible.length} total=${matches.length} moreUrl=${buildUrlWithParams({ rows: "all" })} />
      ${hasOlder && html`<${Unknown}>Events before <${Time} at=${lastLoaded} /> are not loaded. <a href=${buildUrlWithParams({ until: lastLoaded })}>Show older events</a><//>`}
      <${MissingEvents} response=${state.response} since=${oldest} />
    <//>
    <p class="part"><${Command} text=${commands.listEvents(name)} /></p>
  `;
}
