// One key: who wrote it, and below that its versions or the editor.

import { useEffect, useRef, useState } from "preact/hooks";

import { refetchQuery, useQuery } from "../../queries.js";
import { isLocalStore, serverInfo, watch } from "../../gateway.js";
import { SeverityIcon, Time, copyToClipboard, html } from "../../components.js";
import { DataState } from "../../data_state.js";
import { buildUrl, buildUrlWithParams, route } from "../../route.js";
import { encodeKey, formatAge, formatCount, formatSize, revealSpaces, shortenName, toNumber, unescapeKey } from "../../format.js";
import { buildKeyUrl } from "./address.js";
import { drafts } from "./drafts.js";
import { Editor } from "./editor.js";
import { useAnnotatedVersions } from "./history.js";
import { useIsWriteDenied } from "./permission_denied.js";
import { NEWEST_VERSION_COUNT, Versions } from "./versions.js";

/** @typedef {import("./history.js").Version} Version */

/** Seconds between two requests for the versions, in case the watch misses a change. */
const POLL_INTERVAL_SECONDS = 10;
/** Minimum time between two updates in milliseconds. A key can be written a thousand times per second. */
const MIN_UPDATE_INTERVAL_MS = 1000;

/** @param {{ name: string }} props */
export function KeyDetails({ name }) {
  const { edit, v } = route.value.params;
  // The last version in the list is compared with one more.
  const request = { key: encodeKey(name), limit: String(NEWEST_VERSION_COUNT + 1) };
  const state = useQuery("insight/versions", request, POLL_INTERVAL_SECONDS);
  const { response } = state;
  useRefetchOnChange(request, response);
  const versions = useAnnotatedVersions(response, name);
  const current = versions[0]?.deleted ? undefined : versions[0];
  // The mode never changes, so the hook may depend on it.
  const isDenied = serverInfo.mode === "write" && useIsWriteDenied(name);
  const canWrite = serverInfo.mode === "write" && !isDenied;
  const whyReadOnly = isDenied ? "Your roles do not allow writing this key" : "To enable editing, start this member with --ui=write";
  const isEditing = canWrite && edit && response;
  const editUrl = buildUrlWithParams({ edit: "yes" });
  return html`<header class="key-header">
      <a class="back" href=${buildKeyUrl(undefined)}>All keys</a>
      <h1 class="key">${shortenName(revealSpaces(name))}</h1>
      <${CopyKeyButton} name=${name} />
      ${!canWrite && html`<button type="button" class="button" disabled title=${whyReadOnly}>Read only</button>`}
      ${canWrite && response && !isEditing && html`<a class="button" href=${editUrl}>${current ? "Edit" : "Write"}</a>`}
    </header>
    <${WholeName} name=${revealSpaces(name)} />
    <${DataState} state=${state}>
      ${!response && html`<p class="refused">Loading.</p>`}
      ${response && !versions.length && html`<p class="refused">This key does not exist.</p>`}
      ${versions.length > 0 && html`<${KeyMetadata} versions=${versions} name=${name} />`}
      ${!isEditing &&
      drafts.value.has(name) &&
      html`<p class="refused"><${SeverityIcon} severity="NOTE" /> You have a draft of this value. <a href=${editUrl}>Continue with it</a></p>`}
      ${isEditing
        ? html`<${Editor} name=${name} newest=${current} onSaved=${() => refetchQuery("insight/versions", request)} />`
        : response && (versions.length > 0 || v) && html`<${Versions} name=${name} newest=${versions} hasMore=${response.more} />`}
    <//>`;
}

/** @param {{ name: string }} props */
function WholeName({ name }) {
  if (shortenName(name) === name) return null;
  return html`<details class="whole-name"><summary>Show the whole name</summary><span class="key">${name}</span></details>`;
}

/** @param {{ name: string }} props */
function CopyKeyButton({ name }) {
  const [isCopied, setIsCopied] = useState(false);
  const handleClick = async () => {
    await copyToClipboard(unescapeKey(name));
    setIsCopied(true);
    setTimeout(() => setIsCopied(false), 2000);
  };
  return html`<button type="button" class="button" onClick=${handleClick}>${isCopied ? "Copied" : "Copy key"}</button>`;
}

/** Update the versions as soon as the key changes. @param {pb.VersionsRequest} request @param {pb.VersionsResponse} [response] */
function useRefetchOnChange(request, response) {
  const shownRevision = useRef("");
  shownRevision.current = response?.header?.revision ?? "";
  const newest = response && (response.versions?.[0]?.kv?.mod_revision ?? "none");
  useEffect(() => {
    if (newest === undefined) return undefined;
    /** @type {(() => void) | undefined} */
    let end;
    const startWatch = () => {
      const start = String(toNumber(shownRevision.current) + 1);
      // After the first change, request the versions again.
      end = watch({ key: request.key, start_revision: start }, () => {
        end?.();
        refetchQuery("insight/versions", request);
      });
    };
    const timer = setTimeout(startWatch, MIN_UPDATE_INTERVAL_MS);
    return () => {
      clearTimeout(timer);
      end?.();
    };
  }, [request.key, newest]);
}

/** "by deploy from 10.0.1.20" @param {pb.Writer} [writer] */
function formatWriter({ user, address: from } = {}) {
  return html`${user && ` by ${user}`}${from && ` from ${from}`}`;
}

/** @param {{ versions: Version[], name: string }} props */
function KeyMetadata({ versions, name }) {
  const [newest] = versions;
  const { kv, deleted, value_size: bytes, writer, value } = /** @type {Version} */ (newest);
  const first = versions.find((item) => item.kv?.mod_revision === kv?.create_revision);
  const lease = kv?.lease;
  return html`<dl class="key-facts">
    <div><dt>${deleted ? "Deleted" : "Written"}</dt><dd>${writer?.time ? html`<${Time} at=${toNumber(writer.time)} />` : "at an unknown time"}${formatWriter(writer)}</dd></div>
    ${!deleted &&
    html`<div><dt>Size</dt><dd>${formatSize(bytes ?? 0)}${value && `, ${value.kind}`}</dd></div>
      <div>
        <dt>Created</dt>
        <dd>${first?.writer?.time ? html`<${Time} at=${toNumber(first.writer.time)} />${formatWriter(first.writer)}` : `at revision ${formatCount(kv?.create_revision ?? 0)}`}</dd>
      </div>`}
    <div><dt>Revision</dt><dd>${formatCount(kv?.mod_revision ?? 0)}</dd></div>
    ${!deleted && html`<div><dt>Lease</dt><dd>${lease ? html`<${Lease} id=${lease} />` : "none"}</dd></div>`}
    ${!deleted && !isLocalStore && html`<div><dt>Access</dt><dd><a href=${buildUrl("users", { key: name })}>Who has access</a></dd></div>`}
  </dl>`;
}

/** @param {{ id: string }} props */
function Lease({ id }) {
  const { response } = useQuery("lease/timetolive", { ID: id }, 10);
  const secondsLeft = toNumber(response?.TTL);
  return html`<a href="#/leases">${BigInt.asUintN(64, BigInt(id)).toString(16)}</a>${response && (secondsLeft >= 0 ? `, expires in ${formatAge(secondsLeft)}` : ", expired")}`;
}
