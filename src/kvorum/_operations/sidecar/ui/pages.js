// The list of pages. Each page is a separate module that exports the component `Page` and is loaded when it is first
// opened. "g" followed by a page's first letter opens the page.

import { isLocalStore } from "./gateway.js";

/**
 * @typedef {object} PageInfo
 * @property {string} name
 * @property {string} path the part of the address after "#/"
 * @property {() => Promise<{ Page: import("preact").ComponentType }>} load
 */

/** @type {PageInfo[]} */
export const PAGES = [
  { name: "Overview", path: "", load: () => import("./pages/overview.js") },
  { name: "Traffic", path: "traffic", load: () => import("./pages/traffic.js") },
  { name: "Keys", path: "keys", load: () => import("./pages/keys.js") },
  { name: "Space", path: "space", load: () => import("./pages/space.js") },
  { name: "Members", path: "members", load: () => import("./pages/members.js") },
  { name: "Users", path: "users", load: () => import("./pages/users.js") },
  { name: "Queues", path: "queues", load: () => import("./pages/queues.js") },
  { name: "Leases", path: "leases", load: () => import("./pages/leases.js") },
  { name: "Events", path: "events", load: () => import("./pages/events.js") },
  { name: "Backups", path: "backups", load: () => import("./pages/backups.js") },
].filter(({ path }) => !(isLocalStore && path === "users"));
