// Edits that have not been saved. They outlive the editor, and a login that expires. Like the token, they are only in
// memory, because values can be secrets.

import { signal } from "@preact/signals";

/**
 * @typedef {object} Draft
 * @property {pb.KeyVersion} [base] the version that saving would replace, unless there is no such key
 * @property {string} original the text when editing began
 * @property {string} text as it is in the field
 * @property {boolean} [isSaving]
 * @property {string} [unconfirmed] the value of an attempt whose outcome is unknown, in base64
 * @property {string} [message] about the last attempt
 */

/** By key. @type {import("@preact/signals").Signal<Map<string, Draft>>} */
export const drafts = signal(new Map());

/** @param {string} name @param {Draft} draft */
export function storeDraft(name, draft) {
  drafts.value = new Map(drafts.peek()).set(name, draft);
}

/** Change a draft, unless it has been discarded. @param {string} name @param {Partial<Draft>} changes */
export function updateDraft(name, changes) {
  const draft = drafts.peek().get(name);
  if (draft) storeDraft(name, { ...draft, ...changes });
}

/** @param {string} name */
export function discardDraft(name) {
  drafts.value = new Map([...drafts.peek()].filter(([key]) => key !== name));
}

addEventListener("beforeunload", (event) => {
  if (drafts.peek().size) event.preventDefault();
});
