// Finds the version that a link names and its value, or the reason why there is none.

import { useMemo } from "preact/hooks";

import { useQuery } from "../../queries.js";
import { encodeKey, formatCount, toNumber } from "../../format.js";
import { formatVersionId, parseVersionId } from "./address.js";
import { diffLines, formatDiffStat } from "./diff.js";
import { parseValue } from "./value.js";

/** Seconds between two requests for old versions. They only change when they are compacted. */
export const OLD_VERSIONS_POLL_SECONDS = 60;
/** Time limit for comparing all versions in a list, in milliseconds. The rest of the list shows no differences. */
const DIFF_TIMEOUT_MS = 200;

/** @typedef {import("./value.js").Value} Value */

/**
 * A version with its ID in the address and, if known, that of the one before it, its value and the number of changed lines.
 * @typedef {pb.KeyVersion & { id: string, previousId?: string, value?: Value, lines?: string }} Version
 */

/**
 * @typedef {object} Lookup
 * @property {Version} [version]
 * @property {string} [notice] why there is no version, or why it may not be the intended one
 * @property {import("../../data_state.js").State} state of the request for it, if one was necessary
 */

/** @param {pb.VersionsResponse | undefined} response @param {string} name */
export function useAnnotatedVersions(response, name) {
  return useMemo(() => annotateVersions(response?.versions ?? [], name), [response, name]);
}

/** @param {pb.KeyVersion[]} versions the newest first @param {string} name @returns {Version[]} */
function annotateVersions(versions, name) {
  const ids = versions.map(formatVersionId);
  const values = versions.map(({ kv, value_size: size }) => (kv?.value || !toNumber(size) ? parseValue(kv?.value, name) : undefined));
  const deadline = performance.now() + DIFF_TIMEOUT_MS;
  return versions.map((version, index) => {
    const after = values[index];
    const before = version.kv?.version === "1" ? parseValue("", name) : values[index + 1];
    const isCompared = !version.deleted && after && before && performance.now() < deadline;
    return {
      ...version,
      id: formatVersionId(version),
      previousId: ids[index + 1],
      value: after,
      lines: isCompared ? formatDiffStat(diffLines(before.lines, after.lines)) : undefined,
    };
  });
}

/**
 * Find a version among those that are loaded, or else request it.
 * @param {{ name: string, newest: Version[], older: Version[] }} loaded
 * @param {string} [id]
 * @returns {Lookup}
 */
export function useVersion({ name, newest, older }, id = "") {
  const { version: number, revision } = parseVersionId(id);
  const current = newest[0]?.kv;
  /** Without a revision, a number belongs to the key as it exists now. @param {Version} version */
  const isWanted = ({ kv }) =>
    (!number || kv?.version === number) && (revision ? kv?.mod_revision === revision : kv?.create_revision === current?.create_revision);
  const isValid = Boolean(number ?? revision);
  const known = isValid ? [...newest, ...older].find(isWanted) : undefined;
  const request = { key: encodeKey(name), limit: "2", ...(revision ? { revision } : { version: number }) };
  const state = useQuery("insight/versions", isValid && !known ? request : undefined, OLD_VERSIONS_POLL_SECONDS);
  const requested = useAnnotatedVersions(state.response, name);
  const version = known ?? requested.find(isWanted);
  if (!isValid) return { state, notice: `“${id}” is not a version.` };
  if (version) return { state, version, notice: revision ? undefined : warnOfBareNumber(newest) };
  if (!state.response) return { state };
  return { state, notice: revision ? explainMissingRevision(id, state.response) : explainMissingNumber(toNumber(number), current) };
}

/** @param {Version[]} newest */
function warnOfBareNumber(newest) {
  if (newest.some(({ deleted }) => deleted)) return "This key was deleted and created again. The link has no revision, so it may mean a value from before that.";
  return "The link has no revision. If the key has been created again since, it meant another value.";
}

/** @param {string} id @param {pb.VersionsResponse} response */
function explainMissingRevision(id, { header, compacted }) {
  const { version, revision = "0" } = parseVersionId(id);
  const subject = version ? `Version ${version} at revision ${formatCount(revision)}` : `Revision ${formatCount(revision)}`;
  if (toNumber(revision) <= toNumber(compacted)) return `${subject} has been compacted.`;
  if (toNumber(revision) > toNumber(header?.revision)) return `${subject} does not exist yet. This member may be behind, or the store may have been restored.`;
  return `${subject} is not in this key's history.`;
}

/** @param {number} number @param {pb.KeyValue} [current] */
function explainMissingNumber(number, current) {
  if (!current?.version) return `There is no version ${number}, because the key does not exist now.`;
  if (number <= toNumber(current.version)) return `Version ${number} has been compacted.`;
  return `There is no version ${number}: the newest is ${current.version}. The key may have been deleted and created again.`;
}

/**
 * Return the value of a version. Large values are requested separately.
 * @param {string} name @param {Version} [version]
 * @returns {{ response?: Value, rpcError?: import("../../gateway.js").RpcError }}
 */
export function useValue(name, version) {
  // The value at a revision never changes, so any member can return it, even without a quorum.
  const request = { key: encodeKey(name), revision: version?.kv?.mod_revision, serializable: true };
  const { response, rpcError } = useQuery("kv/range", version && !version.value ? request : undefined, Infinity);
  const fetched = useMemo(() => response && parseValue(response.kvs?.[0]?.value, name), [response, name]);
  return { response: version?.value ?? fetched, rpcError };
}
