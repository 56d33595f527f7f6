// Queries that are repeated while the page is visible. All queries of a page together make one request per second. A new
// query is sent immediately, and later ones wait correspondingly longer.

import { signal } from "@preact/signals";
import { useEffect, useMemo } from "preact/hooks";

import { NoResponseError, RpcError, callRpc, getMemberTime, isLoginRequired } from "./gateway.js";

/** Seconds between retries if the member is not responding. */
const RETRY_INTERVAL_SECONDS = 5;
/** Milliseconds by which a query may be early. Without this, a query that is due every 3 s would run every 4 s. */
const DUE_TOLERANCE_MS = 500;
/** Maximum number of queries to cache, so that going back shows the old results immediately. */
const MAX_CACHED_QUERIES = 40;

/**
 * @template {keyof pb.Calls} M
 * @typedef {object} QueryState
 * @property {pb.Calls[M][1]} [response] the latest response, if there is one
 * @property {number} [at] when the response arrived, in milliseconds since 1970
 * @property {RpcError} [rpcError] why there is no newer response
 */

/** @template {keyof pb.Calls} M */
class PolledQuery {
  /** @param {M} method @param {pb.Calls[M][0]} request @param {number} intervalSeconds */
  constructor(method, request, intervalSeconds) {
    this.method = method;
    this.request = request;
    this.intervalSeconds = intervalSeconds;
    this.due = 0;
    this.watchers = 0;
    this.isPending = false;
    /** @type {import("@preact/signals").Signal<QueryState<M>>} */
    this.state = signal({});
  }

  async send() {
    this.isPending = true;
    // Counted from now, and not from the response, so that a slow member is queried just as often.
    this.due = Date.now() + this.intervalSeconds * 1000;
    requestBudget -= 1;
    try {
      const response = await callRpc(this.method, this.request);
      lastResponseTime.value = getMemberTime();
      this.state.value = { response, at: lastResponseTime.value };
      outage.value = undefined;
    } catch (error) {
      if (error instanceof NoResponseError) {
        const since = outage.peek()?.since ?? getMemberTime();
        outage.value = { since, retry: Date.now() + RETRY_INTERVAL_SECONDS * 1000 };
      } else if (error instanceof RpcError) {
        outage.value = undefined;
        if (!error.isLoginRequired) this.state.value = { ...this.state.peek(), rpcError: error };
      } else {
        throw error;
      }
    } finally {
      this.isPending = false;
    }
  }
}

/** @type {Map<string, PolledQuery<any>>} */
const queryCache = new Map();
/** How many queries may be sent now. Negative after queries that could not wait. */
let requestBudget = 1;

/**
 * Since when the member has not responded, by its clock, and when to retry, by the browser's clock.
 * @type {import("@preact/signals").Signal<{ since: number, retry: number } | undefined>}
 */
export const outage = signal(undefined);
/** When the member last responded, by its clock, or 0 if it has not responded yet. */
export const lastResponseTime = signal(0);
/** The member's time, updated once a second. */
export const clock = signal(getMemberTime());

/**
 * Return the response to a query, and keep it up to date while the component is mounted.
 * @template {keyof pb.Calls} M
 * @param {M} method
 * @param {pb.Calls[M][0]} request
 * @param {number} intervalSeconds seconds between requests, or Infinity if the response cannot change
 * @returns {QueryState<M>}
 */
export function useQuery(method, request, intervalSeconds) {
  const cacheKey = method + JSON.stringify(request);
  const query = useMemo(() => getOrCreateQuery(cacheKey, method, request, intervalSeconds), [cacheKey]);
  useEffect(() => {
    query.watchers += 1;
    if (!query.state.peek().response && !query.isPending) query.send();
    return () => {
      query.watchers -= 1;
    };
  }, [query]);
  return query.state.value;
}

/**
 * @template {keyof pb.Calls} M
 * @param {string} cacheKey @param {M} method @param {pb.Calls[M][0]} request @param {number} intervalSeconds
 * @returns {PolledQuery<M>}
 */
function getOrCreateQuery(cacheKey, method, request, intervalSeconds) {
  const query = queryCache.get(cacheKey) ?? new PolledQuery(method, request, intervalSeconds);
  queryCache.delete(cacheKey); // the oldest are first
  queryCache.set(cacheKey, query);
  for (const [oldKey, { watchers }] of queryCache) {
    if (queryCache.size <= MAX_CACHED_QUERIES) break;
    if (!watchers) queryCache.delete(oldKey);
  }
  return query;
}

/**
 * Return the latest response to any query with this method, if there is one.
 * @template {keyof pb.Calls} M
 * @param {M} method
 * @returns {pb.Calls[M][1] | undefined}
 */
export function getCachedResponse(method) {
  const states = [...queryCache.values()].filter((item) => item.method === method).map(({ state }) => state.value);
  return states.sort((a, b) => (b.at ?? 0) - (a.at ?? 0))[0]?.response;
}

/**
 * Repeat a query now, because its result has changed.
 * @template {keyof pb.Calls} M
 * @param {M} method @param {pb.Calls[M][0]} request
 */
export function refetchQuery(method, request) {
  const query = queryCache.get(method + JSON.stringify(request));
  if (!query || query.isPending) return;
  // The page is hidden, so wait until it is visible.
  if (document.hidden) query.due = 0;
  else query.send();
}

/** Repeat all queries, after a change or a login. */
export function invalidateQueries() {
  for (const query of queryCache.values()) query.due = 0;
}

/** Delete all responses, after a logout. */
export function clearResponses() {
  for (const query of queryCache.values()) query.state.value = {};
}

function pollNextQuery() {
  clock.value = getMemberTime();
  requestBudget = Math.min(requestBudget + 1, 1);
  const time = Date.now();
  if (document.hidden || isLoginRequired.peek() || time < (outage.peek()?.retry ?? 0)) return;
  if (requestBudget < 1) return;
  const waiting = [...queryCache.values()].filter((item) => item.watchers && !item.isPending);
  const next = waiting.sort((a, b) => a.due - b.due)[0];
  if (next && (next.due <= time + DUE_TOLERANCE_MS || outage.peek())) next.send();
}

setInterval(pollNextQuery, 1000);
