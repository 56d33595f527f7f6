// What the page shows to a user who has no permission to read a prefix: the reason, how to get permission, and what the
// user can read.

import { useQuery } from "../../queries.js";
import { user } from "../../gateway.js";
import { commands } from "../../commands.js";
import { Command, Notice, html } from "../../components.js";
import { buildUrl } from "../../route.js";
import { decodeKey, formatList } from "../../format.js";

/** Maximum number of roles whose permissions are listed. */
const MAX_ROLES = 5;

/** @param {{ prefix: string }} props */
export function PermissionDeniedNotice({ prefix }) {
  const name = user.value?.name ?? "";
  const { response } = useQuery("auth/user/get", { name }, Infinity);
  const roles = response?.roles ?? [];
  const what = prefix || "all keys";
  const command = commands.grantRead(prefix, name, roles[0]);
  return html`<${Notice} severity="LOCK" title="You do not have permission to read ${what}" explanation=${response && explainDenial(name, roles, prefix)}>
    <section class="part">
      <header><h2>To get access</h2></header>
      <p class="step"><b>Ask a user with the role root</b> to run:</p>
      ${response && html`<${Command} text=${command} />`}
      ${roles.slice(0, MAX_ROLES).map((role) => html`<${ReadableRanges} key=${role} role=${role} />`)}
    </section>
  <//>`;
}

/** @param {string} name @param {string[]} roles @param {string} prefix */
function explainDenial(name, roles, prefix) {
  if (!roles.length) return `User ${name} has no roles.`;
  const what = prefix ? "this prefix" : "all keys";
  if (roles.length === 1) return `User ${name} has the role ${roles[0]}. This role does not include ${what}.`;
  return `User ${name} has the roles ${formatList(roles)}. ${roles.length === 2 ? "Neither" : "None"} of them includes ${what}.`;
}

/** @param {{ role: string }} props */
function ReadableRanges({ role }) {
  const { response } = useQuery("auth/role/get", { role }, Infinity);
  const readable = (response?.perm ?? []).filter(({ permType: kind = "READ" }) => kind !== "WRITE");
  return readable.map(({ key, range_end: end }) => {
    const name = decodeKey(key);
    const to = end ? buildUrl("keys", { below: name }) : buildUrl("keys", { k: name });
    return html`<p class="step"><a href=${to}>Go to ${name}</a>, which you can read</p>`;
  });
}

