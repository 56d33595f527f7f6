// Keys: a tree on the left, and the selected key on the right.

import { useQuery } from "../queries.js";
import { useDiagnosis } from "../findings.js";
import { ChoiceLinks, Command, Notice, html } from "../components.js";
import { buildUrlWithParams, navigate, route } from "../route.js";
import { SearchField } from "../search.js";
import { encodeKey, formatKeyCount } from "../format.js";
import { KeyDetails } from "./keys/key.js";
import { PermissionDeniedNotice } from "./keys/permission_denied.js";
import { INITIAL_NAME_COUNT, KeyTree } from "./keys/tree.js";

/** @typedef {NonNullable<pb.TreeRequest["order"]>} Order */

export function Page() {
  const { k: key, below = "", sort = "NAME" } = route.value.params;
  const order = /** @type {Order} */ (sort);
  const root = useQuery("insight/tree", { prefix: encodeKey(below), limit: INITIAL_NAME_COUNT, order }, 10);
  const { response, rpcError } = root;
  if (rpcError?.isDenied && key === undefined) return html`<${PermissionDeniedNotice} prefix=${below} />`;
  if (response && !Number(response.keys) && !below && key === undefined) return html`<${NoKeysNotice} />`;
  return html`<div class="two keys-page ${key === undefined ? "" : "has-key"}">
    <div class="all-keys">
      <div class="tools">
        <${SearchField}
          label="Key or prefix"
          hint=${response && !below ? `Key or prefix (${formatKeyCount(response.keys ?? 0)})` : undefined}
          text=${below}
          onText=${search}
          onEnter=${(/** @type {string} */ text) => (!text || text.endsWith("/") ? search(text) : navigate(buildUrlWithParams({ k: text, v: undefined, vs: undefined, below: undefined })))}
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
      ${rpcError?.isDenied ? html`<p class="refused">You have permission to read this key, but not to list the keys next to it.</p>` : html`<${KeyTree} below=${below} order=${order} all=${response ? sumSizes(response) : 0} />`}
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

/** The total size of all keys in bytes, as far as it is known. @param {pb.TreeResponse} response */
function sumSizes({ nodes = [] }) {
  return nodes.reduce((sum, { size }) => sum + Number(size?.live ?? 0) + Number(size?.history ?? 0), 0);
}

function NoKeysNotice() {
  const members = useDiagnosis().response?.members;
  const isAuthDisabled = !useQuery("auth/status", {}, 10).response?.enabled;
  const size = members && (members.length === 1 ? "one member" : `${members.length} members`);
  return html`<${Notice} severity="SOUND" title="No keys yet" explanation="The cluster is running${size ? `: ${size}${isAuthDisabled ? ", no users" : ""}` : ""}.">
    <section class="part">
      <header><h2>Get started</h2></header>
      <ul class="steps columns">
        <li><span><b>Write a key.</b> It appears here immediately.</span><${Command} text="kvorumctl put /hello world" /></li>
        <li><span><b>Import keys from a file.</b></span><${Command} text="kvorumctl import keys.yaml" /></li>
        ${members?.length === 1 && html`<li><span><b>Add two members</b> for fault tolerance.</span><${Command} text="kvorumctl member token" /></li>`}
      </ul>
    </section>
  <//>`;
}
