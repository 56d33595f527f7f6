// Keys: a tree on the left, and the selected key on the right.

import { useQuery } from "../queries.js";
import { callRpc } from "../gateway.js";
import { useDiagnosis } from "../findings.js";
import { commands } from "../commands.js";
import { ChoiceLinks, Command, Notice, html } from "../components.js";
import { DataState, StaleCopyNotice } from "../data_state.js";
import { buildUrlWithParams, navigate, route } from "../route.js";
import { SearchField } from "../search.js";
import { decodeKey, encodeKey, formatKeyCount } from "../format.js";
import { KeyDetails } from "./keys/key.js";
import { ReadableKeys } from "./keys/permission_denied.js";
import { INITIAL_NAME_COUNT, KeyTree } from "./keys/tree.js";
import { buildKeyUrl } from "./keys/address.js";

/** @typedef {NonNullable<pb.TreeRequest["order"]>} Order */

export function Page() {
  return html`<${StaleCopyNotice} /><${KeyBrowser} />`;
}

function KeyBrowser() {
  const { k: key, below = "", sort = "NAME" } = route.value.params;
  const order = /** @type {Order} */ (sort);
  const root = useQuery("insight/tree", { prefix: encodeKey(below), limit: INITIAL_NAME_COUNT, order }, 10);
  const { response, rpcError } = root;
  if (response && !Number(response.keys) && !below && key === undefined) return html`<${DataState} state=${root}><${NoKeysNotice} /><//>`;
  // The same key can be typed with or without escapes.
  const prefix = decodeKey(encodeKey(below));
  return html`<div class="two keys-page ${key === undefined ? "" : "has-key"}">
    <div class="all-keys">
      <div class="tools">
        <${SearchField}
          label="Key or prefix"
          hint=${response && !below ? `Key or prefix (${formatKeyCount(response.keys ?? 0)})` : undefined}
          text=${below}
          onText=${search}
          onEnter=${openKeyOrPrefix}
        />
        <span class="quiet wide">Sort by</span>
        <${ChoiceLinks}
          label="Sort by"
          chosen=${order}
          choices=${[
            { name: "NAME", text: "Name", to: buildUrlWithParams({ sort: undefined }) },
            { name: "SIZE", text: "Size", to: buildUrlWithParams({ sort: "SIZE" }) },
            { name: "GROWTH", text: "Growth", to: buildUrlWithParams({ sort: "GROWTH" }) },
          ]}
        />
      </div>
      ${rpcError?.isDenied
        ? html`<${ReadableKeys} below=${prefix} order=${order} />`
        : html`<${KeyTree} below=${prefix} order=${order} all=${response ? sumSizes(response) : 0} />`}
    </div>
    <div class="one-key">
      ${key === undefined
        ? html`<p class="quiet choose">Select a key to see its value, its versions, and who wrote them.</p>`
        : html`<${KeyDetails} key=${key} name=${key} />`}
    </div>
  </div>`;
}

/** Show the keys with a prefix. @param {string} text */
function search(text) {
  navigate(buildUrlWithParams({ below: text, open: undefined, from: undefined }), { replace: true });
}

/** Open the key with this name, unless it is only the start of other keys. @param {string} text */
async function openKeyOrPrefix(text) {
  search(text);
  if (!text || text.endsWith("/")) return;
  const view = route.value;
  const prefix = encodeKey(text);
  // If this fails, the key's own view says why. A user may also have permission for that key alone.
  const listing = await callRpc("insight/tree", { prefix, limit: "1" }).catch(() => undefined);
  const first = listing?.nodes?.[0];
  const isOnlyPrefix = first && !(first.is_key && first.name === prefix);
  if (!isOnlyPrefix && route.value === view) navigate(buildKeyUrl(decodeKey(prefix), { below: undefined }));
}

/** The total size of all keys in bytes, as far as it is known. @param {pb.TreeResponse} response */
function sumSizes({ nodes = [] }) {
  return nodes.reduce((sum, { size }) => sum + Number(size?.live ?? 0) + Number(size?.history ?? 0), 0);
}

function NoKeysNotice() {
  const members = useDiagnosis().response?.members;
  const { response: status } = useQuery("auth/status", {}, 10);
  const isAuthDisabled = status && !status.enabled;
  const size = members && (members.length === 1 ? "one member" : `${members.length} members`);
  return html`<${Notice} severity="SOUND" title="No keys yet" explanation="The cluster is running${size ? `: ${size}${isAuthDisabled ? ", no users" : ""}` : ""}.">
    <section class="part">
      <header><h2>Get started</h2></header>
      <ul class="steps columns">
        <li><span><b>Write a key.</b> It appears here within seconds.</span><${Command} text=${commands.putExample()} /></li>
        <li><span><b>Import keys from a file.</b></span><${Command} text=${commands.importKeys()} /></li>
        ${members?.length === 1 && members[0]?.has_tokens && html`<li><span><b>Add two members</b> for fault tolerance.</span><${Command} text=${commands.createJoinToken()} /></li>`}
      </ul>
    </section>
  <//>`;
}
