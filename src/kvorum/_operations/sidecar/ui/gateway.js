// Requests to the member's JSON gateway. All requests pass through this module, and only it has the user's token, in
// memory.

import { batch, signal } from "@preact/signals";

/** Timeout of a request in seconds. */
const REQUEST_TIMEOUT_SECONDS = 10;
/** Timeout of a normal login in seconds. Without a quorum, a normal login never finishes. */
const LOGIN_TIMEOUT_SECONDS = 4;

const infoAtLoad = /** @type {{ cluster: string, member: string, mode: "read" | "write", endpoints: string, directory: string, manager: "" | "up" | "join" | "local" }} */ (
  /** @type {unknown} */ (document.documentElement.dataset)
);
const servingMember = signal(infoAtLoad.member);
const servingEndpoints = signal(infoAtLoad.endpoints);

/** The cluster and the member that serve this page, whether it may write, and what runs it. `directory` is quoted for a shell, and spaces separate the `endpoints`. */
export const serverInfo = {
  ...infoAtLoad,
  get member() {
    return servingMember.value;
  },
  get endpoints() {
    return servingEndpoints.value;
  },
};
/** Whether this is a store of `embed.local`, which has no peers, certificates, users or archive. */
export const isLocalStore = Boolean(serverInfo.directory);

const StatusCode = { invalid: 3, deadline: 4, notFound: 5, denied: 7, precondition: 9, outOfRange: 11, unimplemented: 12, unavailable: 14, unauthenticated: 16 };

/** A request has failed. `code` is the gRPC status code. */
export class RpcError extends Error {
  /** @param {number} code @param {string} message */
  constructor(code, message) {
    super(message);
    this.code = code;
  }

  /** Whether the user lacks a permission. */
  get isDenied() {
    return this.code === StatusCode.denied;
  }

  /** Whether the member's release does not have the method. */
  get isUnimplemented() {
    return this.code === StatusCode.notFound || this.code === StatusCode.unimplemented;
  }

  /** Whether the user must log in, or log in again. */
  get isLoginRequired() {
    return (
      this.code === StatusCode.unauthenticated ||
      /user name is empty|auth store is old/.test(this.message)
    );
  }

  /** Whether the cluster is temporarily unable to handle the request. */
  get isTransient() {
    return this.code === StatusCode.deadline || this.code === StatusCode.unavailable;
  }

  /** Whether a write certainly had no effect. After a timeout it may have, and so may one that crosses the quota. */
  get wasNotApplied() {
    const { invalid, notFound, denied, precondition, outOfRange, unimplemented, unauthenticated } = StatusCode;
    const refusals = [invalid, notFound, denied, precondition, outOfRange, unimplemented, unauthenticated];
    return refusals.includes(this.code) || /: no leader$|too many requests|proposal dropped/.test(this.message);
  }
}

/** There was no response from the member. The message says who has failed. */
export class NoResponseError extends RpcError {
  /** @param {string} message @param {{ isProxyGone?: boolean, isStopped?: boolean, detail?: string }} [cause] `isProxyGone`: `kvorumctl ui` may be at fault. `isStopped`: a local store does not run */
  constructor(message, { isProxyGone = false, isStopped = false, detail = "" } = {}) {
    super(StatusCode.unavailable, message);
    this.isProxyGone = isProxyGone;
    this.isStopped = isStopped;
    this.detail = detail;
  }
}

/**
 * The current user. With `isGuest`, the member has checked the password itself because there was no quorum. It then shows
 * the state of the cluster, but no keys. With `isProxied`, `kvorumctl ui` has logged in, and the page cannot log out.
 * @type {import("@preact/signals").Signal<{ name: string, isGuest: boolean, isProxied?: boolean } | undefined>}
 */
export const user = signal(undefined);
/** Whether the user must log in to continue. */
export const isLoginRequired = signal(false);

/** Changes with each login and logout. Whatever has been received before must then be forgotten. */
export const sessionNumber = signal(0);

let token = "";
/** Whether the requests pass through `kvorumctl ui`. */
let hasProxy = false;
/** Why `kvorumctl ui` has ended, if it has said so. */
let proxyEndReason = "";
/** The member's clock minus that of the browser, in milliseconds. */
let clockOffsetMs = 0;

/** The member's time, in milliseconds since 1970. */
export function getMemberTime() {
  return Date.now() + clockOffsetMs;
}

/**
 * Send a request to the member.
 * @template {keyof pb.Calls} M
 * @param {M} method such as "insight/members"
 * @param {pb.Calls[M][0]} [request]
 * @param {{ timeoutSeconds?: number }} [how]
 * @returns {Promise<pb.Calls[M][1]>}
 * @throws {RpcError}
 */
export async function callRpc(method, request = {}, { timeoutSeconds = REQUEST_TIMEOUT_SECONDS } = {}) {
  /** @type {Response} */ let response;
  /** @type {string} */ let text;
  const sentToken = token;
  try {
    // Cookies and client certificates are sent as usual. The member ignores them, but a proxy in front may need them.
    response = await fetch(`../v3/${method}`, {
      method: "POST",
      headers: { "Content-Type": "application/json", ...(token && { Authorization: token }) },
      body: JSON.stringify(request),
      cache: "no-store",
      redirect: "error",
      signal: AbortSignal.timeout(timeoutSeconds * 1000),
    });
    text = await response.text();
  } catch (error) {
    throw explainFailedFetch(error);
  }
  syncClock(response.headers.get("Date"));
  syncProxy(response.headers);
  const body = parseJson(text);
  if (response.ok && body) {
    syncServingMember(body);
    return /** @type {pb.Calls[M][1]} */ (body);
  }
  if (response.status > 500 && !body) throw explainBadGateway(response.headers, text);
  const rpcError = new RpcError(Number(body?.code ?? -1), String(body?.message ?? text.trim()));
  // The member treats a guest's requests as anonymous, and refuses some of them. Logging in again would not help.
  if (user.value?.isGuest && rpcError.code === StatusCode.invalid) {
    throw new RpcError(StatusCode.unavailable, "You can see this once the cluster has a majority again.");
  }
  // This may be the response to a request from before the login.
  if (rpcError.isLoginRequired && sentToken === token && !isLoginRequired.peek()) dropLogin();
  throw rpcError;
}

/** Behind `kvorumctl ui`, a broken connection says nothing about the member. @param {unknown} error */
function explainFailedFetch(error) {
  if (!hasProxy) return new NoResponseError(`${serverInfo.member} is not responding`);
  const isTimeout = error instanceof DOMException && error.name === "TimeoutError";
  const message = isTimeout ? `kvorumctl ui or ${serverInfo.member} is not responding` : "kvorumctl ui has ended, or cannot be reached";
  return new NoResponseError(message, { isProxyGone: true, detail: proxyEndReason });
}

/** @param {Headers} headers of a proxy's own response @param {string} text its body */
function explainBadGateway(headers, text) {
  if (headers.get("Kvorum-Proxy") === "store-stopped") return new NoResponseError("The store is not running", { isStopped: true, detail: text.trim() });
  if (headers.get("Kvorum-Proxy") !== "ending") {
    return new NoResponseError(`${serverInfo.member} is not responding`, { detail: hasProxy ? `kvorumctl ui reports: ${text.trim()}` : "" });
  }
  proxyEndReason = "Its user's password is no longer valid.";
  return explainFailedFetch(undefined);
}

/**
 * Watch for changes over a WebSocket.
 * @param {{ key?: string, range_end?: string, start_revision?: string }} request
 * @param {() => void} onChange called for each change
 * @returns {() => void} stops watching
 */
export function watch(request, onChange) {
  const url = new URL("../v3/watch", document.baseURI);
  url.protocol = url.protocol.replace("http", "ws");
  // This is the only header that a script can set. A token in the address would appear in logs.
  const socket = new WebSocket(url, token ? ["Bearer", token] : []);
  socket.onopen = () => socket.send(JSON.stringify({ create_request: request }));
  socket.onmessage = ({ data }) => {
    if (parseJson(data)?.result?.events?.length) onChange();
  };
  return () => socket.close();
}

/** Characters that change the direction of text. With them, a user name can look like another one. */
const BIDI_CONTROLS = /[\u061c\u200e\u200f\u202a-\u202e\u2066-\u2069]/g;

/** @param {string} text @returns {Record<string, any> | undefined} */
function parseJson(text) {
  try {
    return JSON.parse(text, (_, value) =>
      typeof value === "string" ? value.replace(BIDI_CONTROLS, (char) => `\\u${char.charCodeAt(0).toString(16).padStart(4, "0")}`) : value,
    );
  } catch {
    return undefined;
  }
}

/** Follow the member's clock. @param {string | null} date of a response, in whole seconds */
function syncClock(date) {
  const measuredOffsetMs = Date.parse(date ?? "") + 500 - Date.now();
  if (Math.abs(measuredOffsetMs - clockOffsetMs) > 1500) clockOffsetMs = measuredOffsetMs;
}

/** `kvorumctl ui` turns to another member if one fails. Commands must not go to the old one. @param {pb.MembersResponse} response any response */
function syncServingMember({ header, members = [] }) {
  const { name, client_urls: urls } = members.find(({ id }) => id && id === header?.member_id) ?? {};
  if (!name || name === servingMember.peek()) return;
  batch(() => {
    servingMember.value = name;
    servingEndpoints.value = urls?.join(" ") ?? "";
  });
}

/** Notice `kvorumctl ui`, and follow its login. @param {Headers} headers of a response */
function syncProxy(headers) {
  hasProxy = headers.has("Kvorum-Proxy");
  const isGuest = headers.has("Kvorum-Guest");
  const name = headers.get(isGuest ? "Kvorum-Guest" : "Kvorum-User");
  if (name && user.value?.isGuest !== isGuest) user.value = { name: decodeURIComponent(name), isGuest, isProxied: true };
}

/**
 * Log in. If there is no quorum, the member checks the password itself.
 * @param {string} name
 * @param {string} password
 */
export async function logIn(name, password) {
  const credentials = { name, password };
  let isGuest = false;
  /** @type {{ token?: string }} */ let body;
  try {
    body = await callRpc("auth/authenticate", credentials, { timeoutSeconds: LOGIN_TIMEOUT_SECONDS });
  } catch (error) {
    if (!(error instanceof RpcError && error.isTransient)) throw error;
    try {
      body = await callRpc("insight/visit", credentials);
      isGuest = true;
    } catch (guestError) {
      // There is a leader, so the login was only slow.
      if (!(guestError instanceof RpcError && guestError.code === StatusCode.precondition)) throw guestError;
      body = await callRpc("auth/authenticate", credentials);
    }
  }
  switchSession(body.token ?? "", { name, isGuest });
}

/** Ask for a login again. The same user can then continue: see session.js. */
export function dropLogin() {
  switchSession("", undefined);
}

/** @param {string} newToken @param {typeof user.value} newUser */
function switchSession(newToken, newUser) {
  token = newToken;
  batch(() => {
    sessionNumber.value += 1;
    user.value = newUser;
    isLoginRequired.value = !newUser;
  });
}
