// The findings of Diagnose, and which cells they highlight. Pages do not have thresholds of their own.

import { computed } from "@preact/signals";
import { useMemo } from "preact/hooks";

import { clock, outage, useQuery } from "./queries.js";

/** @typedef {import("./components.js").Severity} Severity */

/** Seconds between two diagnoses. */
const POLL_INTERVAL_SECONDS = 3;
/** Seconds after which a diagnosis no longer counts as the present state. A request to a frozen member fails only later. */
const MAX_AGE_SECONDS = 7;

/** From the least to the most severe. */
const SEVERITY_ORDER = /** @type {const} */ (["SOUND", "NOTE", "LATER", "UNKNOWN", "WARNING", "FAILING"]);

/** Return the diagnosis, which includes the state of all members. @returns {import("./queries.js").QueryState<"insight/diagnose">} */
export function useDiagnosis() {
  return useQuery("insight/diagnose", {}, POLL_INTERVAL_SECONDS);
}

/** Whether there is a diagnosis, but it may no longer be true. */
export function useIsDiagnosisOld() {
  const { response, at = 0, rpcError, isLate } = useDiagnosis();
  // Reading the clock directly would render the caller every second.
  const isOverdue = useMemo(() => computed(() => clock.value - at > MAX_AGE_SECONDS * 1000), [at]).value;
  return Boolean(response && (isOverdue || isLate || rpcError || outage.value));
}

/** Return the findings that have not been resolved. */
export function useFindings() {
  return (useDiagnosis().response?.findings ?? []).filter(({ ended }) => !ended);
}

/** Return the highest severity of some findings. @param {pb.Finding[]} findings @returns {Severity | undefined} */
export function getMaxSeverity(findings) {
  const ranks = findings.map(({ severity = "SOUND" }) => SEVERITY_ORDER.indexOf(severity));
  return ranks.length ? SEVERITY_ORDER[Math.max(...ranks)] : undefined;
}

/** @param {pb.Finding} finding @param {pb.MemberReport} report */
export function isAboutMember({ member, members = [] }, { name = "" }) {
  return member === name || members.includes(name);
}

/**
 * Return the severity for a cell that shows these fields of a member's report.
 * @param {pb.Finding[]} findings
 * @param {pb.MemberReport} member
 * @param {(keyof pb.MemberReport)[]} fields
 */
export function getCellSeverity(findings, member, ...fields) {
  return getMaxSeverity(
    findings.filter((item) => isAboutMember(item, member) && fields.some((field) => field === item.column)),
  );
}

/**
 * Return the severity for a row of traffic.
 * @param {pb.Finding[]} findings
 * @param {Pick<pb.Load, "user" | "address" | "prefix">} load the row
 */
export function getLoadSeverity(findings, load) {
  const fields = /** @type {const} */ (["user", "address", "prefix"]);
  return getMaxSeverity(
    findings.filter((item) => {
      const sharedFields = fields.filter((field) => item[field] && load[field]);
      return sharedFields.length > 0 && sharedFields.every((field) => item[field] === load[field]);
    }),
  );
}
