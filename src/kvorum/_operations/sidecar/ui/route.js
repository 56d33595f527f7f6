// The address of the current view. All of it is after the "#", which browsers do not send to the server. So keys do not
// appear in logs, and every view can be linked to.

import { signal } from "@preact/signals";

/**
 * @typedef {object} Route
 * @property {string} page the first part: "members"
 * @property {string[]} rest the other parts: ["n2"]
 * @property {Record<string, string>} params
 */

/** @returns {Route} */
function parseRoute() {
  const [path = "", query = ""] = location.hash.replace(/^#\/?/, "").split(/\?(.*)/s);
  const [page = "", ...rest] = path.split("/").map(decodeSegment);
  return { page, rest, params: Object.fromEntries(new URLSearchParams(query)) };
}

/** @param {string} part */
function decodeSegment(part) {
  try {
    return decodeURIComponent(part);
  } catch {
    return part;
  }
}

/** The current view. */
export const route = signal(parseRoute());

addEventListener("hashchange", () => {
  route.value = parseRoute();
});

/**
 * Return the address of a view, without empty parameters.
 * @param {string | string[]} path such as "traffic", or ["members", "n2"]
 * @param {Record<string, string | number | undefined>} [params]
 */
export function buildUrl(path, params = {}) {
  const nonEmpty = Object.entries(params).filter(([, value]) => value !== undefined && value !== "");
  const query = new URLSearchParams(nonEmpty.map(([name, value]) => [name, String(value)]));
  // These do not need to be escaped, and keys and versions often contain them.
  const text = query.toString().replaceAll("%2F", "/").replaceAll("%40", "@");
  const parts = [path].flat().map(encodeURIComponent).join("/");
  return `#/${parts}${text && `?${text}`}`;
}

/**
 * Return the address of the current view with some parameters changed.
 * @param {Record<string, string | number | undefined>} overrides undefined removes a parameter
 */
export function buildUrlWithParams(overrides) {
  const { page, rest, params } = route.value;
  return buildUrl([page, ...rest], { ...params, ...overrides });
}

/**
 * Go to a view. With `replace`, this does not add an entry to the browser's history, for example for each letter of a
 * search.
 * @param {string} to
 * @param {{ replace?: boolean }} [how]
 */
export function navigate(to, { replace = false } = {}) {
  if (replace) {
    history.replaceState(history.state, "", to);
    route.value = parseRoute();
  } else {
    location.hash = to;
  }
}
