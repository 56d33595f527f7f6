// The editor for a value. It saves the value only if nobody else has changed the key since the user started editing.

import { useMemo, useState } from "preact/hooks";

import { RpcError, callRpc } from "../../gateway.js";
import { SeverityIcon, html } from "../../components.js";
import { buildUrlWithParams, navigate } from "../../route.js";
import { encodeBase64, encodeKey } from "../../format.js";
import { DiffView, diffLines } from "./diff.js";
import { isJson, parseValue } from "./value.js";

/**
 * @param {{ name: string, newest?: pb.KeyVersion, onSaved: () => void }} props
 *   `newest` is undefined if the key does not exist yet
 */
export function Editor({ name, newest, onSaved }) {
  const [base, setBase] = useState(newest);
  const old = useMemo(() => parseValue(base?.kv?.value, name), [base]);
  const [text, setText] = useState(old.text ?? "");
  const [message, setMessage] = useState("");
  const [isSaving, setIsSaving] = useState(false);
  const cancelUrl = buildUrlWithParams({ edit: undefined });
  const isMissing = base && Number(base.value_size) > 0 && base.kv?.value === undefined;
  if (old.kind === "bytes" || isMissing) {
    return html`<p class="refused">This value ${isMissing ? "is too large to edit here" : "is not text, so it cannot be edited here"}. <a href=${cancelUrl}>Back</a></p>`;
  }
  const hasConflict = newest?.kv?.mod_revision !== base?.kv?.mod_revision;
  /** @param {SubmitEvent} event */
  const save = async (event) => {
    event.preventDefault();
    setIsSaving(true);
    try {
      const isSaved = await putIfUnchanged(name, text, base);
      setMessage(isSaved ? "" : "Not saved: another client has changed the key. Compare your text with the current value, then save again.");
      onSaved();
      if (isSaved) navigate(buildUrlWithParams({ edit: undefined, v: undefined, vs: undefined }));
    } catch (error) {
      setMessage(error instanceof RpcError ? `Not saved: ${error.message}` : "The member did not respond. Check whether the value was saved before you try again.");
    }
    setIsSaving(false);
  };
  const syntaxWarning = old.kind === "JSON" && !isJson(text) ? "This is no longer valid JSON." : "";
  return html`<form class="editor" onSubmit=${save}>
    <textarea
      class="field key"
      aria-label="Value of ${name}"
      spellcheck=${false}
      autofocus
      value=${text}
      rows=${Math.min(30, Math.max(6, text.split("\n").length + 1))}
      onInput=${(/** @type {InputEvent} */ event) => setText(/** @type {HTMLTextAreaElement} */ (event.target).value)}
    ></textarea>
    <div class="tools">
      <button type="submit" class="button main" disabled=${isSaving || text === old.text}>Save</button>
      <a class="button" href=${cancelUrl}>Cancel</a>
      <span role="status">${syntaxWarning && html`<${SeverityIcon} severity="WARNING" /> ${syntaxWarning}`}</span>
    </div>
    <p role="alert">${message && html`<${SeverityIcon} severity="WARNING" /> ${message}`}</p>
    ${hasConflict &&
    html`<p>
      The key has changed since you started editing.${" "}
      <button type="button" class="link" onClick=${() => setBase(newest)}>Compare with the current value</button>
    </p>`}
    <h2>Your changes</h2>
    <${DiffView} lines=${diffLines(old.text === "" ? [] : (old.text ?? "").split("\n"), text.split("\n"))} />
  </form>`;
}

/**
 * Write a key if it still has the version that the user saw. Return whether it did.
 * @param {string} name @param {string} text @param {pb.KeyVersion} [base]
 */
async function putIfUnchanged(name, text, base) {
  const key = encodeKey(name);
  const value = encodeBase64(new TextEncoder().encode(text));
  const response = await callRpc("kv/txn", {
    compare: [{ key, target: "MOD", result: "EQUAL", mod_revision: base?.kv?.mod_revision ?? "0" }],
    // Keep the key's lease, and with it the time at which the key expires.
    success: [{ request_put: { key, value, ignore_lease: Boolean(base) } }],
  });
  return Boolean(response.succeeded);
}
