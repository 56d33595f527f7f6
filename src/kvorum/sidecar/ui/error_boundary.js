// What a section shows if the member refuses to return its content.

import { serverInfo, user } from "./gateway.js";
import { SeverityIcon, html } from "./components.js";

/**
 * Shows the children, or why there is no data for them.
 * @param {{ state: { response?: unknown, rpcError?: import("./gateway.js").RpcError }, children?: import("./components.js").Children }} props
 */
export function QueryErrorBoundary({ state, children }) {
  const { response, rpcError } = state;
  if (!rpcError || (response && !rpcError.isDenied)) return children;
  if (rpcError.isDenied) return html`<p class="refused"><${SeverityIcon} severity="LOCK" /> ${user.value ? `User ${user.value.name} does` : "You do"} not have permission to see this.</p>`;
  const explanation = rpcError.isUnimplemented ? `The release on ${serverInfo.member} does not provide this information.` : rpcError.message;
  return html`<p class="refused"><${SeverityIcon} severity="UNKNOWN" /> ${explanation}</p>`;
}
