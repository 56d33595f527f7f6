// The editor for a value. It saves the value only if nobody else has changed the key since the user started editing.

import { useEffect, useLayoutEffect, useMemo, useRef, useState } from "preact/hooks";

import { RpcError, callRpc } from "../../gateway.js";
import { SeverityIcon, html } from "../../components.js";
import { buildUrlWithParams, navigate, route } from "../../route.js";
import { encodeBase64, encodeKey } from "../../format.js";
import { buildKeyUrl } from "./address.js";
import { DiffView, diffLines } from "./diff.js";
import { discardDraft, drafts, storeDraft, updateDraft } from "./drafts.js";
import { fromFieldText, toFieldText } from "./field_text.js";
import { isJson, parseValue } from "./value.js";

/** @typedef {import("./drafts.js").Draft} Draft */

/**
 * @param {{ name: string, newest?: pb.KeyVersion, onSaved: () => void }} props
 *   `newest` is undefined if the key does not exist yet
 */
export function Editor({ name, newest, onSaved }) {
  const [untouched] = useState(() => drafts.peek().get(name) ?? startDraft(name, newest));
  const draft = drafts.value.get(name) ?? untouched;
  if (draft) return html`<${DraftForm} name=${name} draft=${draft} newest=${newest} onSaved=${onSaved} />`;
  const reason = isOmitted(newest) ? "is too large to edit here" : "is not text, so it cannot be edited here";
  return html`<p class="refused">This value ${reason}. <a href=${buildUrlWithParams({ edit: undefined })}>Back</a></p>`;
}

/** Whether a version has come without its value. @param {pb.KeyVersion} [version] */
function isOmitted(version) {
  return Number(version?.value_size) > 0 && version?.kv?.value === undefined;
}

/** @param {string} name @param {pb.KeyVersion} [version] @returns {string | undefined} undefined if it cannot be edited */
function getText(name, version) {
  return isOmitted(version) ? undefined : parseValue(version?.kv?.value, name).text;
}

/** @param {string} name @param {pb.KeyVersion} [base] @returns {Draft | undefined} */
function startDraft(name, base) {
  const original = getText(name, base);
  return original === undefined ? undefined : { base, original, text: toFieldText(original) };
}

/** @param {{ name: string, draft: Draft, newest?: pb.KeyVersion, onSaved: () => void }} props */
function DraftForm({ name, draft, newest, onSaved }) {
  const { base, original, text, isSaving, message } = draft;
  const field = useRef(/** @type {HTMLTextAreaElement | null} */ (null));
  // `autofocus` works only once per page load.
  useLayoutEffect(() => field.current?.focus(), []);
  const oldText = useMemo(() => getText(name, base), [name, base]);
  const newText = useMemo(() => fromFieldText(text, original), [text, original]);
  const hasConflict = newest?.kv?.mod_revision !== base?.kv?.mod_revision;
  useEffect(() => {
    const hasArrived = hasConflict && newest && (newest.kv?.value ?? "") === draft.unconfirmed;
    if (hasArrived && draft.unconfirmed === encodeText(newText)) finishEditing(name);
  }, [newest, draft.unconfirmed]);
  /** @param {SubmitEvent} event */
  const handleSubmit = async (event) => {
    event.preventDefault();
    // The button is about to be disabled, after which letters would run as shortcuts.
    field.current?.focus();
    await save(name, draft, encodeText(newText));
    onSaved();
  };
  const syntaxWarning = isJson(original) && !isJson(text) ? "This is no longer valid JSON." : "";
  return html`<form class="editor" onSubmit=${handleSubmit}>
    <textarea
      class="field key"
      aria-label="Value of ${name}"
      spellcheck=${false}
      autocapitalize="none"
      autocorrect="off"
      ref=${field}
      readOnly=${isSaving}
      value=${text}
      rows=${Math.min(30, Math.max(6, text.split("\n").length + 1))}
      onInput=${() => storeDraft(name, { ...draft, text: field.current?.value ?? "" })}
    ></textarea>
    <div class="tools">
      <button type="submit" class="button main" disabled=${isSaving || (base && newText === oldText)}>Save</button>
      <a class="button" href=${buildUrlWithParams({ edit: undefined })} onClick=${() => discardDraft(name)}>Cancel</a>
      <span role="status">${syntaxWarning && html`<${SeverityIcon} severity="WARNING" /> ${syntaxWarning}`}</span>
    </div>
    <p role="alert">${message && html`<${SeverityIcon} severity="WARNING" /> ${message}`}</p>
    ${hasConflict &&
    html`<p>
      The key ${newest ? "has changed" : describeDeletion(base)} since you started editing.${" "}
      <button type="button" class="link" onClick=${() => storeDraft(name, { ...draft, base: newest })}>Compare with the current value</button>
    </p>`}
    <h2>Your changes</h2>
    ${oldText === undefined
      ? html`<p class="refused">The current value is ${isOmitted(base) ? "too large to compare" : "not text"}. Saving replaces all of it.</p>`
      : html`<${DiffView} lines=${diffLines(oldText ? oldText.split("\n") : [], newText.split("\n"))} />`}
  </form>`;
}

/** The history does not say why a key was deleted. @param {pb.KeyVersion} [base] */
function describeDeletion(base) {
  return base?.kv?.lease ? "has expired with its lease, or been deleted" : "has been deleted";
}

/** @param {string} text */
function encodeText(text) {
  return encodeBase64(new TextEncoder().encode(text));
}

/** @param {string} name @param {Draft} draft @param {string} value in base64 */
async function save(name, draft, value) {
  storeDraft(name, { ...draft, isSaving: true, message: "" });
  const refusal = draft.unconfirmed === undefined ? "Not saved" : "Your earlier attempt may have been saved, but this one was not";
  try {
    const { isSaved, exists } = await putIfUnchanged(name, value, draft.base);
    if (isSaved) {
      finishEditing(name);
      return;
    }
    const change = draft.unconfirmed === undefined ? "another client has changed the key" : "the key has changed";
    const reason = exists ? change : `the key ${describeDeletion(draft.base)}`;
    updateDraft(name, { message: `${refusal}: ${reason}. Compare your text with the current value, then save again.` });
  } catch (error) {
    if (!(error instanceof RpcError)) throw error;
    const doubt = `It is unknown whether the value was saved: ${error.message}. The write may still take effect. Saving again is safe.`;
    updateDraft(name, error.wasNotApplied ? { message: `${refusal}: ${error.message}` } : { message: doubt, unconfirmed: value });
  } finally {
    updateDraft(name, { isSaving: false });
  }
}

/** @param {string} name */
function finishEditing(name) {
  discardDraft(name);
  // The user may have moved on while the value was being saved.
  if (route.value.params["k"] === name) navigate(buildKeyUrl(name));
}

/**
 * Write a key if it still has the version that the user saw. Return whether it now has the value, which an earlier
 * attempt may have written, and whether it exists.
 * @param {string} name @param {string} value in base64 @param {pb.KeyVersion} [base]
 */
async function putIfUnchanged(name, value, base) {
  const key = encodeKey(name);
  const { succeeded, responses } = await callRpc("kv/txn", {
    compare: [{ key, target: "MOD", result: "EQUAL", mod_revision: base?.kv?.mod_revision ?? "0" }],
    // Keep the key's lease, and with it the time at which the key expires.
    success: [{ request_put: { key, value, ignore_lease: Boolean(base) } }],
    failure: [{ request_range: { key } }],
  });
  const current = responses?.[0]?.response_range?.kvs?.[0];
  const isSaved = Boolean(succeeded || (current && (current.value ?? "") === value));
  return { isSaved, exists: isSaved || Boolean(current) };
}
