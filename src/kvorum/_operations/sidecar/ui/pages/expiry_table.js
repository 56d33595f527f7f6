// What expires next: leases with their keys, and certificates.

import { useQuery } from "../queries.js";
import { getCellSeverity, getMaxSeverity, useDiagnosis, useFindings } from "../findings.js";
import { Section, Wrappable, html } from "../components.js";
import { DataState } from "../data_state.js";
import { Table } from "../table.js";
import { decodeKey, formatAge, formatDate, formatList, toNumber } from "../format.js";

/**
 * @typedef {object} Expiry
 * @property {string} what
 * @property {boolean} [isKey]
 * @property {string} of
 * @property {number} left seconds
 * @property {import("../components.js").Severity} [severity]
 */

/** @param {{ rows: number, intervalSeconds: number }} props `intervalSeconds` is in seconds */
export function ExpiresNext({ rows, intervalSeconds }) {
  const leaseQuery = useQuery("insight/held", { limit: String(rows), ending: true }, intervalSeconds);
  const { response, at = 0 } = useDiagnosis();
  const findings = useFindings();
  const isLoading = !leaseQuery.response && !leaseQuery.rpcError;
  const expiries = [...listLeaseExpiries(leaseQuery.response), ...listCertExpiries(response?.members ?? [], findings, at)];
  /** @type {import("../table.js").Column<Expiry>[]} */
  const columns = [
    { header: "What", width: 189, cell: ({ what, isKey }) => (isKey ? html`<span class="key">${what}</span>` : what) },
    { header: html`<span class="unseen">Whose</span>`, width: 133, cell: ({ of }) => html`<span class="quiet"><${Wrappable} text=${of} /></span>` },
    { header: "In", width: 90, isNumeric: true, cell: ({ left }) => formatAge(left), mark: ({ severity }) => severity },
  ];
  return html`<${Section} title="Expires next" more=${html`<a href="#/leases">All leases</a>`}>
    <${Table}
      label="Expires next"
      columns=${columns}
      rows=${response && !isLoading ? expiries.sort((a, b) => a.left - b.left).slice(0, rows) : undefined}
      placeholderRows=${rows}
      empty=${describeNoExpiries(leaseQuery.response)}
      id=${(/** @type {Expiry} */ { what, of }) => `${what} ${of}`}
    />
    <${DataState} state=${leaseQuery} />
  <//>`;
}

/** @param {pb.HeldResponse} [held] */
function describeNoExpiries(held) {
  if (!held) return "The expiry times of leases are unknown.";
  const isKnown = (held.leases ?? []).every(({ left }) => left !== undefined);
  return isKnown ? "Nothing expires." : "Without a leader, the expiry times of leases are unknown.";
}

/** Leases whose expiry time is known. Only the leader knows it. @param {pb.HeldResponse} [held] @returns {Expiry[]} */
function listLeaseExpiries({ leases: all = [] } = {}) {
  return all
    .filter(({ left }) => left !== undefined)
    .map(({ id, first_key: key, user, left }) => ({
      what: key ? decodeKey(key) : `Lease ${BigInt(id ?? 0).toString(16)}`,
      isKey: Boolean(key),
      of: user ? `lease of ${user}` : "lease",
      left: toNumber(left),
    }));
}

/**
 * Certificates, with one line for all that expire on the same day.
 * @param {pb.MemberReport[]} members @param {pb.Finding[]} findings @param {number} now
 * @returns {Expiry[]}
 */
function listCertExpiries(members, findings, now) {
  /** @type {Map<string, { ends: number, uses: Set<string>, members: Set<pb.MemberReport>, caName: string }>} */
  const groups = new Map();
  for (const member of members) {
    for (const { use = "", name = "", ends } of member.certificates ?? []) {
      const isCa = use.endsWith(" CA");
      const on = formatDate(toNumber(ends), 0);
      const key = isCa ? `${name} ${on}` : on;
      const group = groups.get(key) ?? { ends: toNumber(ends), uses: new Set(), members: new Set(), caName: isCa ? name || use : "" };
      group.uses.add(use);
      group.members.add(member);
      groups.set(key, group);
    }
  }
  return [...groups.values()].map(({ ends, uses, members: groupMembers, caName }) => {
    const names = [...groupMembers].map(({ name = "" }) => name);
    const marks = [...groupMembers].map((member) => ({ severity: getCellSeverity(findings, member, "certificates") }));
    return {
      what: caName ? "CA certificate" : `Certificate${names.length > 1 ? "s" : ""} on ${names.join(", ")}`,
      of: caName || formatList([...uses]),
      left: (ends - now) / 1000,
      severity: caName ? undefined : getMaxSeverity(marks.filter(({ severity }) => severity)),
    };
  });
}
