// One key: its value, its earlier versions, and who wrote them.

import { useEffect, useMemo, useRef, useState } from "preact/hooks";

import { refetchQuery, useQuery } from "../../queries.js";
import { callRpc, serverInfo, watch } from "../../gateway.js";
import { commands } from "../../commands.js";
import { ChoiceLinks, Command, Time, copyToClipboard, html } from "../../components.js";
import { DataState } from "../../data_state.js";
import { buildUrl, buildUrlWithParams, route } from "../../route.js";
import { Table } from "../../table.js";
import { encodeKey, formatAge, formatCount, formatSize, toNumber } from "../../format.js";
import { DiffView, NumberedLines, diffLines, formatDiffStat } from "./diff.js";
import { Editor } from "./editor.js";
import { parseValue } from "./value.js";

/** Seconds between two requests for the versions, in case the watch misses a change. */
const POLL_INTERVAL_SECONDS = 10;
/** Minimum time between two updates in milliseconds. A key can be written a thousand times per second. */
const MIN_UPDATE_INTERVAL_MS = 1000;
/** Number of versions to show at first, and after a click on "Older versions". */
const INITIAL_VERSION_COUNT = "20";
const MAX_VERSIONS = "1000";

/** Time limit for comparing all versions in the list, in milliseconds. The rest of the list shows no differences. */
const DIFF_TIMEOUT_MS = 200;

/**
 * A version with its ID in the address and, if known, its value and the number of changed lines.
 * @typedef {pb.KeyVersion & { id: string, value?: import("./value.js").Value, lines?: string }} Version
 */

/** @param {{ name: string }} props */
export function KeyDetails({ name }) {
  const { params } = route.value;
  const request = { key: encodeKey(name), limit: params["versions"] ? MAX_VERSIONS : INITIAL_VERSION_COUNT };
  const state = useQuery("insight/versions", request, POLL_INTERVAL_SECONDS);
  const { response } = state;
  useRefetchOnChange(request, response);
  const versions = useMemo(() => annotateVersions(response?.versions ?? [], name), [response]);
  const chosen = versions.find(({ id }) => id === params["v"]) ?? versions[0];
  const exists = versions[0] && !versions[0].deleted;
  const canWrite = serverInfo.mode === "write";
  return html`<header class="key-header">
      <a class="back" href=${buildUrlWithParams({ k: undefined, v: undefined, vs: undefined, edit: undefined })}>All keys</a>
      <h1 class="key">${name}</h1>
      <${CopyKeyButton} name=${name} />
      ${canWrite
        ? html`<a class="button" href=${buildUrlWithParams({ edit: "yes" })}>${exists || !response ? "Edit" : "Write"}</a>`
        : html`<button type="button" class="button" disabled title="To enable editing, start this member with --ui=write">Read only</button>`}
    </header>
    <${DataState} state=${state}>
      ${response && !chosen && html`<p class="refused">This key does not exist.</p>`}
      ${chosen && html`<${KeyMetadata} versions=${versions} now=${state.at ?? 0} name=${name} />`}
      ${canWrite && params["edit"] && response
        ? html`<${Editor} name=${name} newest=${exists ? versions[0] : undefined} onSaved=${() => refetchQuery("insight/versions", request)} />`
        : chosen && html`<${Versions} versions=${versions} chosen=${chosen} name=${name} more=${response?.more} />`}
    <//>`;
}

/** @param {{ name: string }} props */
function CopyKeyButton({ name }) {
  const [isCopied, setIsCopied] = useState(false);
  const handleClick = async () => {
    await copyToClipboard(name);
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

/**
 * Give each version an ID for the address: its number, or its revision if the key has been deleted since.
 * @param {pb.KeyVersion[]} versions the newest first
 * @param {string} name
 * @returns {Version[]}
 */
function annotateVersions(versions, name) {
  const end = versions.findIndex(({ deleted }) => deleted);
  const values = versions.map(({ kv, value_size: size }) => (kv?.value || !toNumber(size) ? parseValue(kv?.value, name) : undefined));
  const deadline = performance.now() + DIFF_TIMEOUT_MS;
  return versions.map((version, index) => {
    const { kv, writer, deleted } = version;
    const isPresent = end < 0 || index < end;
    const after = values[index];
    const before = kv?.version === "1" ? parseValue("", name) : values[index + 1];
    const isCompared = !deleted && after && before && performance.now() < deadline;
    return {
      ...version,
      id: isPresent ? String(kv?.version ?? 0) : `@${writer?.revision}`,
      value: after,
      lines: isCompared ? formatDiffStat(diffLines(before.lines, after.lines)) : undefined,
    };
  });
}

/** "by deploy from 10.0.1.20" @param {pb.Writer} [writer] */
function formatWriter({ user, address: from } = {}) {
  return html`${user && ` by ${user}`}${from && ` from ${from}`}`;
}

/** @param {{ versions: Version[], now: number, name: string }} props */
function KeyMetadata({ versions, now, name }) {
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
    ${!deleted && now > 0 && html`<div><dt>Access</dt><dd><a href=${buildUrl("users", { prefix: name })}>Who has access</a></dd></div>`}
  </dl>`;
}

/** @param {{ id: string }} props */
function Lease({ id }) {
  const { response } = useQuery("lease/timetolive", { ID: id }, 10);
  const secondsLeft = toNumber(response?.TTL);
  return html`<a href="#/leases">${BigInt.asUintN(64, BigInt(id)).toString(16)}</a>${response && (secondsLeft >= 0 ? `, expires in ${formatAge(secondsLeft)}` : ", expired")}`;
}

/** Who wrote a version. @param {Version} version */
function formatVersionWriter({ writer, deleted }) {
  return `${writer?.user || writer?.address || "–"}${deleted ? " deleted it" : ""}`;
}

/** @param {{ versions: Version[], chosen: Version, name: string, more?: boolean }} props */
function Versions({ versions, chosen, name, more }) {
  const { vs } = route.value.params;
  const before = versions[versions.indexOf(chosen) + 1];
  const other = vs === undefined ? undefined : versions.find(({ id }) => id === vs);
  /** @type {import("../../table.js").Column<Version>[]} */
  const columns = [
    { header: "No.", width: 32, isNumeric: true, cell: ({ deleted, kv }) => (deleted ? "–" : kv?.version) },
    { header: "Written", width: 108, cell: ({ writer }) => writer?.time && html`<${Time} at=${toNumber(writer.time)} />` },
    { header: "By", width: 58, cell: formatVersionWriter },
    { header: "Lines", width: 62, isNumeric: true, cell: ({ lines }) => lines },
  ];
  /** Keep showing differences when another version is selected. @param {Version} version */
  const to = (version) => {
    const older = versions[versions.indexOf(version) + 1];
    return buildUrlWithParams({ v: version.id, vs: vs === undefined ? undefined : older?.id });
  };
  const oldest = toNumber(versions.at(-1)?.kv?.version);
  return html`<div class="versions">
    <section class="part">
      <header><h2>Versions</h2></header>
      <${Table}
        label="Versions"
        columns=${columns}
        rows=${versions}
        id=${(/** @type {Version} */ { writer }) => writer?.revision ?? ""}
        to=${to}
        isSelected=${(/** @type {Version} */ version) => version === chosen}
        isSelectable
      />
      ${more && html`<p class="after"><a href=${buildUrlWithParams({ versions: "all" })}>Older versions</a></p>`}
      ${!more && oldest > 1 && html`<p class="after quiet">${oldest === 2 ? "Version 1 has" : `Versions 1 to ${formatCount(oldest - 1)} have`} been compacted.</p>`}
    </section>
    <${VersionView} name=${name} version=${chosen} other=${other} before=${before} />
    <${Command} text=${commands.getKey(name, chosen.deleted ? undefined : chosen.kv?.mod_revision)} />
  </div>`;
}

const EMPTY_VALUE = parseValue("", "");

/**
 * Return the value of a version. Large values are requested separately.
 * @param {string} name @param {Version} [version]
 */
function useValue(name, version) {
  const [fetched, setFetched] = useState(EMPTY_VALUE);
  const revision = version && !version.value ? version.kv?.mod_revision : undefined;
  useEffect(() => {
    let isWanted = true;
    setFetched(EMPTY_VALUE);
    if (revision) {
      // The value at a revision never changes, so any member can return it, even without a quorum.
      callRpc("kv/range", { key: encodeKey(name), revision, serializable: true }).then(
        ({ kvs }) => isWanted && setFetched(parseValue(kvs?.[0]?.value, name)),
        () => {}, // it has been compacted, or the member is not responding, which the page already says
      );
    }
    return () => {
      isWanted = false;
    };
  }, [name, revision]);
  return version?.value ?? fetched;
}

/** @param {{ name: string, version: Version, other?: Version, before?: Version }} props */
function VersionView({ name, version, other, before }) {
  const value = useValue(name, version);
  const old = useValue(name, other);
  const lines = useMemo(() => other && diffLines(old.lines, value.lines), [old, value, other]);
  const title = version.deleted ? "Deleted" : `Version ${version.kv?.version}`;
  const against = other && (other.deleted ? " compared to no value" : ` compared to ${other.kv?.version}`);
  return html`<section class="part value">
    <header>
      <h2>${title}${against}</h2>
      <div class="more">
        <${ChoiceLinks}
          label="Show"
          chosen=${other ? "difference" : "value"}
          choices=${[
            { name: "value", text: "Value", to: buildUrlWithParams({ vs: undefined }) },
            ...(before || other ? [{ name: "difference", text: "Difference", to: buildUrlWithParams({ v: version.id, vs: (other ?? before)?.id }) }] : []),
          ]}
        />
      </div>
    </header>
    ${lines ? html`<${DiffView} lines=${lines} />` : html`<${NumberedLines} lines=${value.lines} />`}
    ${!lines && !value.lines.length && html`<p class="quiet">${version.deleted ? "This revision deleted the key." : "The value is empty."}</p>`}
  </section>`;
}
