// The address of a key, and of one of its versions.

import { buildUrlWithParams } from "../../route.js";

/**
 * The address of the current view with another key, or with none.
 * @param {string | undefined} name
 * @param {Record<string, string | undefined>} [overrides]
 */
export function buildKeyUrl(name, overrides) {
  return buildUrlWithParams({ k: name, v: undefined, vs: undefined, upto: undefined, edit: undefined, ...overrides });
}

/**
 * "15@1204" is version 15, written at revision 1204. The number alone would mean another value once the key has been
 * created again. A deletion has no number.
 * @param {pb.KeyVersion} version
 */
export function formatVersionId({ kv }) {
  return `${kv?.version ?? ""}@${kv?.mod_revision}`;
}

/** Either part may be missing, and both are if the text is invalid. @param {string} id */
export function parseVersionId(id) {
  const [, version, revision] = /^([1-9]\d{0,17})?(?:@([1-9]\d{0,17}))?$/.exec(id) ?? [];
  return { version, revision };
}
