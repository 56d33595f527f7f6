// What a user leaves behind in a tab: drafts, and addresses with the names of keys and with searches. They outlive a login
// that expires, but not a logout, or the login of another user.

import { dropLogin, user } from "./gateway.js";
import { drafts } from "./pages/keys/drafts.js";
import { navigate, route } from "./route.js";

const START_URL = "#/";

/** Whose drafts and addresses these are. Each entry of the history names its user, too, which survives a reload. @type {string | undefined} */
let owner = history.state?.user;

export function logOut() {
  if (drafts.peek().size && !confirm("Log out, and discard your unsaved edits?")) return;
  dropLogin();
  owner = undefined;
  forgetOwner(START_URL);
}

/** @param {string} url where to continue */
function forgetOwner(url) {
  drafts.value = new Map();
  history.replaceState(null, "", url);
  navigate(url, { replace: true });
  eraseOtherEntries(url);
}

/** A page cannot delete entries of the history, but a new entry replaces all that follow the current one. @param {string} url */
async function eraseOtherEntries(url) {
  const { navigation } = /** @type {{ navigation?: any }} */ (window);
  const entries = navigation?.entries().filter((/** @type {{ sameDocument: boolean }} */ entry) => entry.sameDocument) ?? [];
  if (entries.length < 2) return;
  try {
    await navigation.traverseTo(entries[0].key).committed;
  } catch {
    return; // The user has gone elsewhere. `claimEntry` handles the entries that remain.
  }
  history.replaceState(null, "", START_URL);
  history.pushState(null, "", url);
  navigate(url, { replace: true });
}

/** Mark the current entry as the user's, or replace it if it is another user's. Not every browser lets us erase those. */
function claimEntry() {
  const entryOwner = history.state?.user;
  if (entryOwner === undefined) {
    if (user.peek()) history.replaceState({ ...history.state, user: owner }, "");
  } else if (entryOwner !== owner) {
    history.replaceState(null, "", START_URL);
    navigate(START_URL, { replace: true });
  }
}

user.subscribe((current) => {
  if (!current) return;
  const isOtherUser = owner !== undefined && owner !== current.name;
  owner = current.name;
  // An entry without a user is a link that was opened at the login form.
  if (isOtherUser) forgetOwner(history.state?.user === undefined ? location.hash || START_URL : START_URL);
  claimEntry();
});

route.subscribe(claimEntry);
