// Queries that are repeated while the page is visible. All queries of a page together make one request per second. A new
// query is sent immediately, and later ones wait a little longer.

import { signal } from "@preact/signals";
import { useEffect, useMemo } from "preact/hooks";

import { NoResponseError, RpcError, callRpc, getMemberTime, isLoginRequired, serverInfo, sessionNumber } from "./gateway.js";

/** Seconds between retries if a query fails. */
const RETRY_INTERVAL_SECONDS = 5;
/** Milliseconds by which a query may be early. Without this, a query that is due every 3 s would run every 4 s. */
const DUE_TOLERANCE_MS = 500;
/** Maximum number of queries to cache, so that going back shows the old results immediately. */
const MAX_CACHED_QUERIES = 40;
/** Queries that later ones make up for. Without a limit, a page would stand still for a second per click before it. */
const MAX_REQUEST_DEBT = 2;
/** Milliseconds after which a response is late. A member that waits for a frozen one takes up to 2 s. */
const LATE_RESPONSE_MS = 3000;
/** Milliseconds after which members have recorded everything about a moment. An outage becomes an event after 3 s. */
const SETTLING_MS = 5000;

/**
 * @template {keyof pb.Calls} M
 * @typedef {object} QueryState
 * @property {pb.Calls[M][1]} [response] the latest response, if there is one
 * @property {number} [at] when the response arrived, in milliseconds since 1970
 * @property {RpcError} [rpcError] why there is no newer response
 * @property {boolean} [isLate] whether a newer response should have arrived by now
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
    /** The number of the latest request among those of all queries, and when it was sent. */
    this.sent = { number: 0, at: 0 };
    /** @type {import("@preact/signals").Signal<QueryState<M>>} */
    this.state = signal({});
  }

  async send() {
    this.isPending = true;
    requestCount += 1;
    this.sent = { number: requestCount, at: Date.now() };
    // Counted from now, and not from the response, so that a slow member is queried just as often.
    this.due = Date.now() + this.intervalSeconds * 1000;
    requestBudget = Math.max(requestBudget - 1, -MAX_REQUEST_DEBT);
    try {
      const response = await callRpc(this.method, this.request);
      lastResponseTime.value = getMemberTime();
      this.state.value = { response, at: lastResponseTime.value };
      this.recordAnswer();
      if (this.intervalSeconds === Infinity && !this.isFinal(response)) this.due = Date.now() + RETRY_INTERVAL_SECONDS * 1000;
    } catch (error) {
      if (!(error instanceof RpcError)) throw error;
      if (error instanceof NoResponseError && this !== probe && !this.isOvertaken) await sendProbe();
      this.recordFailure(error);
    } finally {
      this.isPending = false;
    }
  }

  /** A response about the past can still change if it lacks a member, or if that past has only just ended. @param {object} response */
  isFinal(response) {
    const { silent = [] } = /** @type {{ silent?: pb.Silence[] }} */ (response);
    const { until = 0 } = /** @type {{ until?: string }} */ (this.request);
    return !silent.length && Number(until) < getMemberTime() - SETTLING_MS;
  }

  recordAnswer() {
    lastAnsweredRequest = Math.max(lastAnsweredRequest, this.sent.number);
    outage.value = undefined;
  }

  /** Whether the member has answered a later request, so that it is only slow with this one. */
  get isOvertaken() {
    return lastAnsweredRequest > this.sent.number;
  }

  /** @param {RpcError} error */
  recordFailure(error) {
    const isOnlySlow = error instanceof NoResponseError && this.isOvertaken;
    const rpcError = isOnlySlow ? new RpcError(error.code, `${serverInfo.member} is too slow to provide this.`) : error;
    const retry = Date.now() + RETRY_INTERVAL_SECONDS * 1000;
    const since = outage.peek()?.since ?? getMemberTime();
    if (rpcError instanceof NoResponseError) outage.value = { since, retry, error: rpcError };
    else if (!isOnlySlow) this.recordAnswer();
    if (rpcError.isLoginRequired) return;
    // A user who has lost a permission does not keep what it has shown.
    this.state.value = rpcError.isDenied ? { rpcError } : { ...this.state.peek(), rpcError };
    if (!rpcError.isDenied) this.due = Math.min(this.due, retry);
  }
}

/** @type {Map<string, PolledQuery<any>>} */
const queryCache = new Map();
/** How many queries may be sent now. Negative after queries that could not wait. */
let requestBudget = 1;
let requestCount = 0;
let lastAnsweredRequest = 0;
/** Tells a slow member from one that does not respond. The server answers it without its sidecar, and without a majority. */
const probe = new PolledQuery("maintenance/status", {}, Infinity);
let lastProbe = Promise.resolve();

/** Send the probe, unless it is under way, and wait for its outcome. */
function sendProbe() {
  if (!probe.isPending) lastProbe = probe.send();
  return lastProbe;
}

/**
 * Since when the member has not responded, by its clock, when to retry, by the browser's clock, and the last error.
 * @type {import("@preact/signals").Signal<{ since: number, retry: number, error: NoResponseError } | undefined>}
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
 * @param {pb.Calls[M][0] | undefined} request undefined if there is nothing to ask
 * @param {number} intervalSeconds seconds between requests, or Infinity if a complete response cannot change
 * @returns {QueryState<M>}
 */
export function useQuery(method, request, intervalSeconds) {
  return useQueries(method, request ? [request] : [], intervalSeconds)[0] ?? {};
}

/**
 * The same for any number of requests.
 * @template {keyof pb.Calls} M
 * @param {M} method @param {pb.Calls[M][0][]} requests @param {number} intervalSeconds
 * @returns {QueryState<M>[]}
 */
export function useQueries(method, requests, intervalSeconds) {
  const identity = [method, JSON.stringify(requests), sessionNumber.value];
  const queries = useMemo(() => requests.map((request) => getOrCreateQuery(method, request, intervalSeconds)), identity);
  useEffect(() => {
    for (const query of queries) {
      query.watchers += 1;
      // A cached response may be hours old.
      if (!query.isPending && (!query.state.peek().response || query.due < Date.now())) query.send();
    }
    return () => {
      for (const query of queries) query.watchers -= 1;
    };
  }, [queries]);
  return queries.map(({ state }) => state.value);
}

/**
 * @template {keyof pb.Calls} M
 * @param {M} method @param {pb.Calls[M][0]} request @param {number} intervalSeconds
 * @returns {PolledQuery<M>}
 */
function getOrCreateQuery(method, request, intervalSeconds) {
  const cacheKey = method + JSON.stringify(request);
  const query = queryCache.get(cacheKey) ?? new PolledQuery(method, request, intervalSeconds);
  queryCache.delete(cacheKey); // the oldest are first
  queryCache.set(cacheKey, query);
  return query;
}

function evictUnusedQueries() {
  for (const [cacheKey, { watchers }] of queryCache) {
    if (queryCache.size <= MAX_CACHED_QUERIES) break;
    if (!watchers) queryCache.delete(cacheKey);
  }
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

function markLateQueries() {
  const late = [...queryCache.values()].filter(({ watchers, isPending, sent }) => watchers && isPending && Date.now() - sent.at >= LATE_RESPONSE_MS);
  for (const { state } of late) {
    if (!state.peek().isLate) state.value = { ...state.peek(), isLate: true };
  }
  if (!outage.peek() && late.some(({ isOvertaken }) => !isOvertaken)) sendProbe();
}

function pollNextQuery() {
  clock.value = getMemberTime();
  requestBudget = Math.min(requestBudget + 1, 1);
  const time = Date.now();
  evictUnusedQueries();
  if (document.hidden || isLoginRequired.peek() || time < (outage.peek()?.retry ?? 0)) return;
  markLateQueries();
  if (requestBudget < 1) return;
  const waiting = [...queryCache.values()].filter((item) => item.watchers && !item.isPending);
  const next = waiting.sort((a, b) => a.due - b.due)[0];
  if (next && (next.due <= time + DUE_TOLERANCE_MS || outage.peek())) next.send();
}

// The next user starts with new queries, so responses that are still under way reach nobody either.
sessionNumber.subscribe(() => queryCache.clear());
setInterval(pollNextQuery, 1000);
