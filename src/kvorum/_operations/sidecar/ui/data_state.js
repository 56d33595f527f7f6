// The one way to say what is not known about some data:
//
// loading      there is no response yet. The children show "–" for each value
// missing      there is none, because the member has refused or failed. The reason replaces the children
// out of date  there is one, but the last attempt to update it has failed or is late
// partial      some members have not contributed
// cut off      a list has more rows than it shows

import { serverInfo, user } from "./gateway.js";
import { outage, useQuery } from "./queries.js";
import { SeverityIcon, Time, html } from "./components.js";
import { formatCount } from "./format.js";

/**
 * @typedef {object} State
 * @property {object} [response]
 * @property {number} [at]
 * @property {boolean} [isLate]
 * @property {import("./gateway.js").RpcError} [rpcError]
 */

/**
 * Shows the children, and what is wrong with the data behind them.
 * @param {{ state: State, children?: import("./components.js").Children }} props
 */
export function DataState({ state, children }) {
  const { response, rpcError } = state;
  if (rpcError?.isDenied) {
    return html`<p class="refused"><${SeverityIcon} severity="LOCK" /> ${user.value ? `User ${user.value.name} does` : "You do"} not have permission to see this.</p>`;
  }
  if (rpcError && !response) {
    return html`<${Unknown}>${rpcError.isUnimplemented ? `The release on ${serverInfo.member} does not provide this information.` : rpcError.message}<//>`;
  }
  const silent = /** @type {{ silent?: pb.Silence[] } | undefined} */ (response)?.silent ?? [];
  return html`<${OutOfDate} state=${state} />
    ${silent.length > 0 && html`<${Unknown}>The data of ${silent.map(({ name, reason }) => `${name} (${reason})`).join(" and ")} is missing.<//>`}
    ${children}`;
}

/** Says so if there is a response, but it is out of date. @param {{ state: State }} props */
export function OutOfDate({ state: { at, rpcError, isLate } }) {
  // During an outage, the notice at the top says how old the whole page is.
  if (!at || outage.value) return null;
  if (rpcError) return html`<${Unknown}>This is from <${Time} at=${at} />, and could not be updated: ${rpcError.message}<//>`;
  return isLate ? html`<${Unknown}>This is from <${Time} at=${at} />, and may be out of date: ${serverInfo.member} is slow to update it.<//>` : null;
}

/** @param {{ children?: import("./components.js").Children }} props */
export function Unknown({ children }) {
  return html`<p class="refused"><${SeverityIcon} severity="UNKNOWN" /> ${children}</p>`;
}

/**
 * Follows a list, and says so if it lacks rows.
 * @param {{ shown: number, total: number, moreUrl?: string }} props `moreUrl` leads to the other rows
 */
export function CutOff({ shown, total, moreUrl }) {
  if (shown >= total) return null;
  return html`<p class="refused">${formatCount(shown)} of ${formatCount(total)} are shown. ${moreUrl && html`<a href=${moreUrl}>Show more</a>`}</p>`;
}

/** For pages that show the member's own copy of the store, which falls behind while the member is cut off. */
export function StaleCopyNotice() {
  const member = useQuery("insight/members", { local: true }, 10).response?.members?.[0];
  if (!member || member.leader || outage.value) return null;
  return html`<${Unknown}>${member.name} has no leader, so this page may lack the latest changes.<//>`;
}
